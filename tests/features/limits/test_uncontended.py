"""A job whose keys are uncontended takes over its predecessor's slots, and starts without waiting for a flush."""

import json
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest
from sqlalchemy import text

from harness import Limit, RetryLater
from harness.arguments.message import Message
from harness.brokers.messages import CLAIM, BrokerMessage
from harness.db.dbapi.direct import DirectSql
from harness.db.pooling import idle
from harness.delivery.types import Claim
from harness.features.bundles import child as child_bundles
from harness.features.bundles.bundler import Bundle, BundleKey
from harness.features.bundles.progress import map_progress_memory
from harness.features.limits.queries import LimitKeys, Request, can_charge_quickly
from harness.features.limits.values import Allowance
from harness.store.leases.holders import Holder
from tests.features.limits.lines import Line, define
from tests.rigs.workers import until

SLOT, FAST = Allowance(concurrency=1), Allowance(rate="1000/s", burst=1000)
PAID_OFF = "UPDATE core.limit_keys SET charged_at = now() - interval '2 s', paid_at = now() - interval '1 s'"


class Runs:
    """Admits runs by their generation. Each follows the one before it in a bundle, unless it is given `previous`."""

    def __init__(self, harness):
        self.harness, self.read = harness, Line(harness).read

    def admit(self, method, run, keys, previous, session=None):
        holder = Holder(run, self.harness.settings.service, "consumer", f"job{run}", "work", None, "worker", 30.0)
        request = Request("jobs", None, 0.002, is_alone=True, is_frozen=False, previous=previous)
        if session is not None:
            return method(DirectSql.of(session), holder, keys, request)
        with self.harness.database.autocommit("acquire") as sql:
            return method(sql, holder, keys, request)

    def take(self, run, keys, previous=None, session=None):
        return self.admit(self.harness.store.get(LimitKeys).take, run, keys, previous, session).waits_for is None

    def take_quickly(self, run, keys, session=None):
        return self.admit(self.harness.store.get(LimitKeys).take_quickly, run, keys, run - 1, session)

    def change(self, statement):
        self.read(f"{statement} RETURNING 1")

    def list_holders(self):
        return self.read("SELECT job_id FROM core.holders ORDER BY name, job_id")


@pytest.fixture
def runs(harness):
    return Runs(harness)


def test_slots_and_rate_are_taken_in_one_asynchronous_commit(harness, runs):
    keys = {"a": SLOT, "b": Allowance(1, "1000/s", 1000)}
    assert runs.take(1, keys)
    runs.change(PAID_OFF)
    with harness.database.begin() as session:
        session.execute(text("SET LOCAL synchronous_commit = on"))
        assert runs.take_quickly(2, keys, session)
        assert session.scalar(text("SHOW synchronous_commit")) == "off"
    assert runs.list_holders() == ["job2", "job2"]
    assert runs.read("SELECT paid_at - charged_at = interval '1 ms' FROM core.limit_keys") == [True]


@pytest.mark.parametrize("allowance", [SLOT, FAST], ids=["slot", "rate"])
@pytest.mark.parametrize("column", ["held_until", "promised_until", "reserved_until", "override"])
def test_contended_key_is_left_to_the_full_admission(harness, runs, allowance, column):
    assert runs.take(1, {"a": allowance})
    with harness.database.begin() as session:
        harness.store.get(LimitKeys).lock_states(session, harness.settings.service, ["a"])
        if column == "override":
            harness.store.get(LimitKeys).set_override(session, harness.settings.service, "a", SLOT, "ann", "x")
    runs.change(PAID_OFF if column == "override" else f"{PAID_OFF}, {column} = 'infinity'")
    assert not runs.take_quickly(2, {"a": allowance})


def test_slot_that_a_job_waits_for_is_not_taken_over(harness, runs):
    work = define(harness, limits=[Limit("a", concurrency=1)])
    assert runs.take(1, {"a": SLOT})
    Line(harness).send([work.s("a"), work.s("a")])
    assert not runs.take_quickly(2, {"a": SLOT})


def test_slot_is_not_taken_over_after_its_limit_was_lowered(runs):
    assert runs.take(1, {"a": Allowance(2)})
    assert runs.take(7, {"a": Allowance(2)})
    assert not runs.take_quickly(2, {"a": SLOT})


def test_slot_that_has_expired_or_has_another_key_is_not_taken_over(runs):
    assert runs.take(1, {"a": SLOT})
    assert not runs.take_quickly(2, {"b": SLOT})
    runs.change("DELETE FROM core.holders")
    assert not runs.take_quickly(2, {"a": SLOT})


def test_slot_is_counted_while_it_changes_hands(harness, runs):
    assert runs.take(1, {"a": SLOT})
    with harness.database.begin() as session:
        assert runs.take_quickly(2, {"a": SLOT}, session)
        assert not runs.take(7, {"a": SLOT})
    assert not runs.take(7, {"a": SLOT})


def test_refusal_pays_nothing_and_the_full_admission_completes_the_handover(harness, runs):
    keys = {"a": FAST, "b": SLOT, "c": SLOT}
    assert runs.take(1, keys)
    runs.change(PAID_OFF)
    with harness.database.begin() as session:
        harness.store.get(LimitKeys).set_override(session, harness.settings.service, "c", SLOT, "ann", "x")
    assert not runs.take_quickly(2, keys)
    assert runs.read("SELECT charged_at < now() - interval '1 s' FROM core.limit_keys") == [True]
    assert runs.take(2, keys, previous=1)
    assert runs.list_holders() == ["job2", "job2"]


@pytest.mark.parametrize(
    "keys",
    [{"a": Allowance(rate="10/s", burst=100)}, {"a": FAST, "b": FAST}],
    ids=["a charge that must survive a crash", "two rates"],
)
def test_other_rates_are_left_to_the_full_admission(keys):
    assert can_charge_quickly([SLOT, FAST])
    assert not can_charge_quickly(keys.values())


def test_refused_job_keeps_no_slot_that_it_has_taken_over(harness, runs):
    keys = {"a": SLOT, "b": SLOT}
    assert runs.take(1, keys)
    with harness.database.autocommit("hold_limit") as sql:
        harness.store.get(LimitKeys).hold(sql, harness.settings.service, "b", 3600)
    assert not runs.take_quickly(2, keys)
    assert not runs.take(2, keys, previous=1)
    assert runs.list_holders() == []


def test_charge_waits_for_an_admission_of_its_key_and_sees_its_debt(harness, runs):
    assert runs.take(1, {"a": FAST})
    runs.change(PAID_OFF)
    with ThreadPoolExecutor(1) as pool, harness.database.begin() as session:
        assert runs.take(7, {"a": FAST}, session=session)
        charged = pool.submit(runs.take_quickly, 2, {"a": FAST})
        waiting = "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'advisory'"
        until(lambda: runs.read(waiting), 120)
        session.execute(text("UPDATE core.limit_keys SET paid_at = now() + interval '1 hour'"))
    assert not charged.result()


@pytest.fixture
def bundle(app, harness, monkeypatch):
    """Return a bundle whose `run(keys)` has this thread run a job of the task `work` for each key."""
    monkeypatch.setattr(child_bundles, "START_WINDOW", 3600.0)
    monkeypatch.setattr(child_bundles, "QUOTA", SimpleNamespace(remaining=100))
    monkeypatch.setattr("harness.worker.pool.child.get_current_app", lambda: app)
    app.conf.task_ignore_result = True
    map_progress_memory()
    made = Bundle(MagicMock(running=set(), consumer=MagicMock(app=app)), BundleKey(1, 1, None))

    made.consumer.pool.apply_async.return_value = None

    def run(keys):
        for number, key in enumerate(keys):
            body, claim = json.dumps([[key], {}, {}]).encode(), Claim.new()
            headers = {"id": f"job{number}", "task": "work"}
            message = Message(body, "application/json", "utf-8", headers, {}, "jobs")
            received = BrokerMessage(message, redelivered=False, marks={CLAIM: str(claim)})
            made.requests[number] = request = MagicMock(id=headers["id"], claim=claim)
            request.build_call.return_value = ("work", request.id, headers | {"delivery_info": {}}, received, None)
        made.claims = [request.claim.number for request in made.requests.values()]
        assert made.submit()
        made.bundler.running.add(made)
        submitted = made.consumer.pool.apply_async.call_args.kwargs
        submitted["callback"](child_bundles.run_bundle(*submitted["args"]))

    made.run = run
    return made


def test_only_the_first_job_of_a_key_in_a_bundle_needs_the_full_admission(harness, runs, bundle, monkeypatch):
    take, admitted, held = LimitKeys.take, [], []
    monkeypatch.setattr(LimitKeys, "take", lambda *args: admitted.append(args[2].job_id) or take(*args))

    @harness.job(name="work", shared=False, limits=[Limit("a", key="{key}", concurrency=1)])
    def work(key: str) -> None:
        held.extend(pool.submit(runs.list_holders).result())

    with ThreadPoolExecutor(1) as pool:
        bundle.run("xxxyy")
    assert admitted == ["job0", "job3"]
    assert (held, runs.list_holders()) == ([f"job{number}" for number in range(5)], [])


def test_full_admission_inherits_no_lock_from_a_refused_shortcut(harness, bundle, monkeypatch):
    harness.database.engine.connect().close()
    monkeypatch.setattr(harness.database.engine.dialect, "default_isolation_level", "REPEATABLE READ")
    take, locks = LimitKeys.take, []
    query = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()"
    monkeypatch.setattr(LimitKeys, "take", lambda *args: locks.append(args[1].first_row(query, {})[0]) or take(*args))
    define(harness, limits=[Limit("a", rate="1000/s")])
    bundle.run("x")
    assert locks == [0]


@pytest.mark.parametrize(("keys", "renewed"), [("xxxS", [0, 1, 2]), ("xFxS", [2])], ids=["all", "since a failure"])
def test_worker_renews_the_jobs_whose_slot_a_slow_one_has_taken_over(harness, bundle, keys, renewed):
    """A crash of PostgreSQL can give the slot back to any of them."""
    renewing = set()
    harness.renewer = SimpleNamespace(add=lambda claim, owner: renewing.add(claim), remove=renewing.remove)
    seen = []

    @harness.job(name="work", shared=False, limits=[Limit("a", concurrency=1)])
    def work(key: str) -> None:
        if key == "F":
            raise RetryLater(60)
        if key == "S":
            bundle.stop()
            seen.extend(sorted(map(bundle.claims.index, renewing)))

    bundle.run(keys)
    assert (seen, renewing) == (renewed, set())


def test_surplus_connections_are_closed(harness):
    engine = harness.database.engine
    harness.database.fit_pool(4)
    idle.IdleCloser(harness.database, keep=1)
    with engine.connect(), engine.connect(), engine.connect(), engine.connect():
        pass
    until(lambda: engine.pool.checkedin() == 1, 120)


def test_slot_is_released_if_the_next_job_of_a_bundle_needs_none(harness, runs, bundle):
    held = []

    @harness.job(name="work", shared=False, limits=[Limit("a", key=lambda key: key.strip() or None, concurrency=1)])
    def work(key: str) -> None:
        held.append(pool.submit(runs.list_holders).result())

    with ThreadPoolExecutor(1) as pool:
        bundle.run("x ")
    assert held == [["job0"], []]


def test_slot_is_released_if_the_next_job_of_a_bundle_has_to_wait(harness, runs, bundle):
    define(harness, limits=[Limit("a", key="{key}", concurrency=1)])
    assert runs.take(7, {"a:y": SLOT})
    bundle.run("xy")
    assert (runs.list_holders(), runs.read("SELECT job_id FROM core.inbox")) == (["job7"], ["job1"])


def test_waiter_is_woken_when_a_bundle_moves_on_to_another_key(harness, runs, bundle):
    line, seen = Line(harness), []
    count_waiters = "SELECT count(*) FROM core.inbox WHERE relay_error LIKE 'waits for%'"

    @harness.job(name="work", shared=False, limits=[Limit("a", key="{key}", concurrency=1)])
    def work(key: str) -> None:
        if key == "x":
            pool.submit(line.send, [work.s("x"), work.s("x")]).result()
        seen.extend(pool.submit(runs.read, count_waiters).result())

    with ThreadPoolExecutor(1) as pool:
        bundle.run("xy")
    assert seen == [1, 0]
