"""Jobs that wait for an ETA, a pause, a lock or a busy fence."""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import replace
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest
from celery import Celery
from sqlalchemy import create_engine, make_url, orm

from harness import Harness, Job, Limit, UsageError
from harness.core.errors import Unrecorded
from harness.db.dbapi.direct import DirectSql
from harness.db.errors import DatabaseUnavailable
from harness.delivery import leases, wait_budget
from harness.delivery.executor import wait_if_early
from harness.delivery.types import Delivery
from harness.failures.failure import Reason
from harness.outcomes.outcome import Completed, Duplicate
from harness.relay.leasing import Dispatch
from harness.store.fence import FenceState
from harness.store.leases.holders import LOCK, Holder, build_name
from harness.store.leases.locks import try_lock
from tests.delivery.running import DELIVERY, Killed, never, throw, write
from tests.rigs.dead_letters import SERVICE, arrival, message

PAST, FUTURE = datetime(2000, 1, 1, tzinfo=UTC), datetime(2100, 1, 1, tzinfo=UTC)
EARLY = pytest.mark.parametrize(
    "early", [replace(DELIVERY, eta=FUTURE), replace(DELIVERY, paused=True)], ids=["eta", "paused"]
)


def account(args, kwargs):
    return "account"


def hold_lease(place):
    """Give the lock "account" to another job."""
    holder = Holder(1, SERVICE, f"{SERVICE}/pay", "other", "pay", None, "worker", 3600.0)
    with place.database.begin() as session:
        place.store.holders.add(DirectSql.of(session), holder, build_name(LOCK, "account"))


@contextmanager
def holding_fence(place):
    with place.database.begin() as session:
        assert place.store.fence.take(session, DELIVERY.key, FenceState.DONE, relayed=False)
        yield session
        session.rollback()


@pytest.fixture
def harness(request, database):
    """Return a harness whose jobs use the application's sessions, at the isolation level in the parameter."""
    url = make_url(database).set(drivername="postgresql+psycopg2")
    engine = create_engine(url, isolation_level=getattr(request, "param", "READ COMMITTED"))
    app = Celery(SERVICE, broker="memory://", set_as_current=False)
    with closing(app), closing(Harness(app, sessions=orm.sessionmaker(engine))) as made:
        yield made
    engine.dispose()


def test_job_whose_eta_has_passed_runs_at_once(runner):
    assert runner.run(delivery=replace(DELIVERY, eta=PAST)) == Completed()


@EARLY
def test_early_duplicate_of_a_finished_job_does_not_wait(runner, place, early):
    runner.run()
    assert runner.run(never, early) == Duplicate()
    assert place.waiting("j") is None


@EARLY
def test_early_job_is_stored_by_the_executor_after_an_outage(runner, place, early):
    runner.at("before paused" if early.paused else "before eta", lambda: throw(DatabaseUnavailable("down")))
    assert wait_if_early(runner.build_context(early)) is None
    assert not runner.run(never, early).spends_attempt
    assert place.waiting("j").attempts == 0


@pytest.mark.parametrize("atomic", [True, False])
def test_lock_key_that_cannot_be_built_fails_the_job(runner, atomic):
    outcome = runner.run(never, lock=lambda args, kwargs: kwargs["missing"], atomic=atomic, permanent=(KeyError,))
    assert (outcome.reason, outcome.failure.error_type) == (Reason.permanent, "KeyError")


def test_job_that_finishes_elsewhere_does_not_wait_for_its_lock(runner, place):
    hold_lease(place)
    runner.at("before lock_busy", lambda: place.done("j"))
    assert runner.run(never, lock=account) == Duplicate()
    assert place.waiting("j") is None


def test_short_waits_for_a_lock_are_bounded_in_all(runner, place, monkeypatch):
    clock, waits = SimpleNamespace(now=0.0, monotonic=lambda: clock.now), []

    def take_after_30_ms(sql, name, timeout):
        waits.append(timeout)
        clock.now += min(timeout, 0.03)
        return timeout >= 0.03

    monkeypatch.setattr(wait_budget, "time", clock)
    monkeypatch.setattr(leases, "_budget", wait_budget.WaitBudget())
    monkeypatch.setattr(leases, "take_lock", take_after_30_ms)
    with place.database.begin() as other:
        assert try_lock(DirectSql.of(other), f"{SERVICE}/account").taken
        outcomes = [runner.run(delivery=replace(DELIVERY, arrival=arrival(f"j{n}")), lock=account) for n in range(20)]
    assert outcomes[0] == Completed()
    assert outcomes[-1].failure.error_type == "Locked"
    assert clock.now < 2 * wait_budget.MAX_WAIT


@pytest.mark.parametrize("atomic", [True, False])
@pytest.mark.parametrize("is_same_queue", [True, False])
def test_woken_job_yields_a_free_lock_only_to_its_own_queue(runner, place, atomic, is_same_queue):
    hold_lease(place)
    for job_id in ("earlier", "j"):
        runner.run(never, replace(DELIVERY, arrival=arrival(job_id)), lock=account, atomic=atomic)
    place.run("DELETE FROM core.holders")
    if not is_same_queue:
        place.run("UPDATE core.inbox SET queue = 'unattended' WHERE job_id = 'earlier'")
    place.run("UPDATE core.inbox SET leased_until = NULL, relay_error = NULL WHERE job_id = 'j'")
    with place.database.begin() as session:
        [row] = Dispatch(place.store.inbox).lease(session, SERVICE, limit=10, lease=60.0, longest=60.0)
    woken = Delivery(row.arrival, row.generation, row.dispatches, relay_consumer=row.consumer)
    assert (runner.run(delivery=woken, lock=account, atomic=atomic) == Completed()) != is_same_queue


@pytest.mark.parametrize("option", ["lock", "limits"])
def test_arrivals_wake_no_more_waiters_while_a_woken_job_is_in_the_broker(harness, runner, place, option):
    @harness.job(shared=False, **{option: "account" if option == "lock" else [Limit("account", concurrency=1)]})
    def pay(): ...

    def deliver(job_id, handler=never):
        runner.run(handler, replace(DELIVERY, arrival=arrival(job_id)), lock=pay.spec.lock, steps=pay.spec.steps)

    def hold(session, job):
        with ThreadPoolExecutor(1) as other_process:
            list(other_process.map(deliver, ["woken", "next"]))
        time.sleep(leases.LOCK_WAIT)  # a shorter job would wake a spare

    deliver("holder", hold)
    for number in range(5):
        deliver(f"later{number}")
    assert place.run("SELECT job_id FROM core.inbox WHERE relay_error IS NULL") == [("woken",)]


def test_release_wakes_a_waiter_while_an_arrival_checks_the_line(runner, place):
    def hold(session, job):
        with ThreadPoolExecutor(1) as other_process:
            other_process.submit(runner.run, never, replace(DELIVERY, arrival=arrival("waiter")), lock=account).result()
        runner.at("before release_leases", lambda: try_lock(DirectSql.of(checking), f"{SERVICE}/account"))

    with place.database.begin() as checking:
        assert runner.run(hold, lock=account) == Completed()
    assert place.run("SELECT job_id FROM core.inbox WHERE relay_error IS NULL") == [("waiter",)]


def test_lock_is_taken_again_after_a_checkpoint(runner, place):
    def handler(session, job):
        job.checkpoint(1)
        with place.database.begin() as other:
            return try_lock(DirectSql.of(other), f"{SERVICE}/account").taken

    assert runner.run(handler, lock=account) == Completed(False)
    assert place.run("SELECT FROM core.holders") == []


def test_commit_releases_the_lock_while_the_handler_continues(runner):
    def handler(session, job):
        job.commit()
        return runner.run(delivery=replace(DELIVERY, arrival=arrival("next")), lock=account)

    assert runner.run(handler, lock=account) == Completed(Completed())


def test_outage_while_the_lock_is_released_does_not_fail_the_job(runner, caplog):
    runner.at("before release_leases", lambda: throw(DatabaseUnavailable("down")))
    assert runner.run(lock=account) == Completed()
    assert "Could not release the leases of job j" in caplog.text


def test_lock_excludes_other_jobs_without_leases(restricted_runner):
    runner = restricted_runner
    with runner.place.database.begin() as other:
        assert try_lock(DirectSql.of(other), f"{SERVICE}/account").taken
        outcome = runner.run(never, lock=account)
    assert (outcome.failure.error_type, outcome.spends_attempt) == ("Locked", False)
    assert runner.run(delivery=runner.relay(), lock=account) == Completed()


@pytest.mark.parametrize("harness", ["REPEATABLE READ"], indirect=True)
def test_lock_is_rejected_under_repeatable_read(harness):
    @harness.job(shared=False, lock="account")
    def pay(): ...

    with pytest.raises(UsageError, match="lock= cannot be used under REPEATABLE READ"):
        pay.apply().get()


@pytest.mark.parametrize("harness", ["SERIALIZABLE"], indirect=True)
def test_serializable_job_sees_a_lease_that_is_newer_than_its_snapshot(harness, runner, place):
    @harness.job(shared=False)
    def pay(): ...

    runner.at("after_fence", lambda: hold_lease(place))
    assert runner.run(never, lock=account, transaction=pay.spec.transaction).failure.error_type == "Locked"


def test_eager_job_raises_the_error_that_follows_its_commit(harness, runner, place):
    @harness.job(name="pay", shared=False)
    def pay(session: orm.Session, job: Job):
        write(session)
        job.commit()
        raise ConnectionError

    assert isinstance(pay.apply(task_id="j").result, ConnectionError)
    assert (runner.read_notes(), place.state("j")) == (["ran"], FenceState.DONE)


def test_eager_non_atomic_job_waits_for_its_lock(harness, runner, place):
    @harness.job(shared=False, lock="account", atomic=False)
    def pay():
        return place.run("SELECT job_id FROM core.holders")[0].job_id

    hold_lease(place)
    runner.at("lock committed", lambda: place.run("DELETE FROM core.holders WHERE job_id = 'other'"))
    assert pay.apply(task_id="j").get() == "j"


@pytest.mark.parametrize(
    ("options", "error", "text"),
    [
        ({}, UsageError, r"job.commit\(\) is not available with atomic=False"),
        ({"lock": lambda: 1 / 0}, Exception, "division by zero"),
    ],
    ids=["commit", "lock key"],
)
def test_eager_non_atomic_job_that_fails_leaves_no_fence(harness, place, options, error, text):
    def finish(current):
        current.commit()

    @harness.job(name="pay", shared=False, atomic=False, **options)
    def pay(job: Job):
        finish(job)

    with pytest.raises(error, match=text):
        pay.apply(task_id="j").get()
    assert place.state("j") is None


def test_non_atomic_job_waits_in_the_inbox_for_a_busy_fence(runner, place):
    runner.shorten_waits()
    with holding_fence(place):
        outcome = runner.run(never, atomic=False)
    assert (outcome.failure.error_type, outcome.spends_attempt) == ("Busy", False)
    assert runner.run(delivery=runner.relay(), atomic=False) == Completed()


def test_busy_message_is_not_acknowledged_for_a_row_with_other_arguments(runner, place):
    runner.shorten_waits()
    with place.database.begin() as session:
        place.store.inbox.add(session, arrival("j", message=message("j", account=8)))
    with holding_fence(place), pytest.raises(Unrecorded, match="different arguments"):
        runner.run(never)


def test_busy_message_is_not_acknowledged_for_an_uncommitted_row(runner, place):
    runner.shorten_waits()
    with holding_fence(place) as session:
        place.store.inbox.add(session, DELIVERY.arrival)
        with pytest.raises(Unrecorded, match="being written by another delivery"):
            runner.run(never)


@pytest.mark.parametrize("atomic", [True, False])
def test_restarts_between_waits_do_not_add_up_to_a_crash(runner, place, atomic):
    hold_lease(place)
    runner.run(never, lock=account, atomic=atomic)
    for _ in range(2 * runner.timeouts.max_deliveries):
        handed_back = replace(runner.relay(), redelivered=True)
        assert runner.run(never, handed_back, lock=account, atomic=atomic).failure.error_type == "Locked"
    place.run("DELETE FROM core.holders")
    assert runner.run(lambda session, job: job.deliveries, runner.relay(), lock=account, atomic=atomic) == Completed(2)


def test_job_that_waits_after_each_crash_still_reaches_the_delivery_limit(runner, place):
    for number in range(runner.timeouts.max_deliveries):
        place.run("DELETE FROM core.holders")
        delivery = runner.relay() if number else DELIVERY
        with pytest.raises(Killed):
            runner.run(lambda session, job: throw(Killed), delivery, lock=account)
        hold_lease(place)
        outcome = runner.run(never, replace(delivery, redelivered=True), lock=account)
    assert outcome.reason is Reason.crashed
