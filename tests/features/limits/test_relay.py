"""The relay merges unique jobs, keeps the jobs of a full limit out of the broker, and paces rates."""

import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from itertools import pairwise
from types import SimpleNamespace

import pytest
from sqlalchemy import text

from harness import Limit
from harness.db.dbapi.direct import DirectSql
from harness.features.limits import relay_filter as limits_filter
from harness.features.limits.queries import LimitKeys, Request
from harness.features.limits.step import LimitsStep
from harness.features.limits.values import Allowance
from harness.features.unique import relay_filter as unique_filter
from harness.features.unique.queries import UniqueJobs
from harness.relay import prefilter
from harness.relay.pending import Pending
from harness.store.fence import Key
from harness.store.leases.holders import Holder
from harness.store.leases.locks import take_lock, try_lock
from harness.store.pauses import What
from tests.features.limits.lines import SCHEDULED, define, line, park
from tests.rigs.workers import until

__all__ = ["line"]


def test_only_the_newest_job_of_each_key_in_a_batch_is_published(harness, line):
    work = define(harness, unique="{key}")
    job_ids = line.send([work.s(key) for key in "ab" * 40])
    assert {row.job_id for row in line.published} == {*job_ids[-2:]}
    assert line.read("SELECT count(*) FROM core.inbox") == [2]


def test_relay_waits_for_another_merge_of_the_key(harness, line, monkeypatch):
    monkeypatch.setattr(unique_filter, "KEY_WAIT", 120.0)
    work = define(harness, unique="{key}")
    with ThreadPoolExecutor(1) as pool, harness.database.begin() as session:
        take_lock(DirectSql.of(session), f"{harness.settings.service}/unique:work: a", 0)
        sent = pool.submit(line.send, [work.s("a") for _ in range(20)])
        waiting = "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'advisory'"
        until(lambda: line.read(waiting), 120)
    assert [row.job_id for row in line.published] == sent.result()[-1:]


def test_rows_that_another_relay_has_merged_are_not_published(harness, line):
    work = define(harness, unique="{key}")
    line.relay.dispatcher.prefilter, other = None, line.relay.dispatcher.prefilter
    *_, newest = line.send([work.s("a") for _ in range(5)])
    other.divert(line.published)
    assert [row.job_id for row in other.divert(line.published)] == [newest]


def test_batch_is_left_to_the_workers_if_its_key_stays_locked(harness, line, monkeypatch):
    monkeypatch.setattr(unique_filter, "KEY_WAIT", 0.01)
    work = define(harness, unique="{key}")
    with harness.database.begin() as session:
        take_lock(DirectSql.of(session), f"{harness.settings.service}/unique:work: a", 0)
        line.send([work.s("a"), work.s("a")])
    assert len(line.published) == 2


def test_job_whose_key_cannot_be_built_is_left_to_a_worker(harness, line):
    work = define(harness, unique=lambda key: 1 / 0)
    line.send([work.s("a"), work.s("a")])
    assert len(line.published) == 2


def test_backlog_of_a_full_limit_stays_out_of_the_broker(harness, line):
    work = define(harness, limits=[Limit("builds", key="{key}", concurrency=2)])
    *_, other = line.send([*(work.s("full") for _ in range(350)), work.s("other")])
    assert [row.job_id == other for row in line.published].count(False) == 2
    assert other in {row.job_id for row in line.published}
    assert line.read("SELECT count(*) FROM core.inbox WHERE relay_error = 'waits for: limit:builds:full'") == [348]


@pytest.mark.parametrize("knows_the_job", [True, False])
def test_waiting_jobs_get_start_times_at_the_rate(harness, line, knows_the_job):
    work = define(harness, limits=[Limit("api", rate="4/s")])
    line.send([work.s("a") for _ in range(30)])
    line.read(f"""INSERT INTO core.limit_keys (service, name, charged_at, paid_at, spacing)
        VALUES ('{harness.settings.service}', 'api', now(), now(), 0.25) RETURNING 1""")
    if not knows_the_job:
        line.relay.dispatcher.prefilter.all_specs = line.relay.dispatcher.prefilter.specs = {}
    line.relay.dispatcher.prefilter.step(has_lines=True)
    times = line.read(f"SELECT leased_until FROM {SCHEDULED} ORDER BY 1")
    assert len(times) == 7
    assert {round((later - earlier).total_seconds(), 3) for earlier, later in pairwise(times[1:])} == {0.25}


def test_notified_relay_publishes_first_and_postpones_its_periodic_work_by_one_pass(line):
    relay, stop, done, notified = line.relay, threading.Event(), [], [True, False, True, True, True]

    def wait(_):
        if not notified:
            stop.set()
        return {"rows"} if notified and notified.pop(0) else set()

    relay.wake = SimpleNamespace(channel="rows", wait=wait, close=lambda: None)
    relay.survey.read = Pending
    relay.dispatcher.prefilter.step = lambda **_: done.append("pace+")
    relay.step = lambda: done.append("publish ") or 0
    relay.run(stop)
    assert "".join(done).split() == ["pace+publish", "publish", "pace+publish", "publish", "pace+publish", "publish"]


def test_survivor_waits_for_stored_jobs_that_no_relay_has_read(harness, line):
    work = define(harness, unique="{key}")
    *_, survivor = line.send([work.s("a"), work.s("a")])

    def may_have_more():
        with harness.database.begin() as session:
            return harness.store.get(UniqueJobs).may_have_more(session, Key(survivor, work.spec.consumer), None)

    assert not may_have_more()
    with harness.database.begin() as session:
        harness.enqueue(session, work, "a")
    assert may_have_more()
    line.read("UPDATE core.unique_jobs SET turn_at = now() - interval '1 minute' RETURNING 1")
    assert not may_have_more()


@pytest.mark.parametrize("numbers", [{"concurrency": 1}, {"rate": "1/h"}], ids=["slots", "rate"])
@pytest.mark.parametrize("new_key", [None, "org-{key}", "{key}"], ids=["removed", "other key", "same key"])
def test_waiters_leave_a_line_that_a_deploy_has_made_obsolete(harness, line, numbers, new_key):
    work = define(harness, limits=[Limit("builds", key="{key}", **numbers)])
    line.send([work.s("a") for _ in range(30)])
    waiting = 30 - len(line.published)

    @harness.job(name="next", shared=False, limits=[Limit("builds", key=new_key, **numbers)] if new_key else [])
    def deployed(key: str) -> None: ...

    line.relay.dispatcher.prefilter.all_specs = {"work": deployed.spec}
    assert len(line.review()) == (0 if new_key == "{key}" else waiting)


def test_free_slot_goes_to_another_queue_if_the_first_does_not_move(harness, line):
    work = define(harness, limits=[Limit("builds", concurrency=1)])
    line.send([work.s("a").set(queue="unattended") for _ in range(300)])
    other, _ = line.send([work.s("a").set(queue="idle")]) + line.send([work.s("a").set(queue="idle")])
    assert [row.job_id for row in line.review()] == [other]
    request = Request("idle", line.published[0].created_at, 0.0, is_alone=True, is_frozen=False)
    holder = Holder(1, harness.settings.service, work.spec.consumer, other, "work", None, "worker", 30.0)
    with harness.database.autocommit("acquire") as sql:
        assert harness.store.get(LimitKeys).take(sql, holder, {"builds": Allowance(1)}, request).waits_for is None
    line.send([work.s("a").set(queue="third")])
    assert line.review() == []


def test_reservation_holds_against_an_admission_that_began_before_its_job_was_woken(harness, line):
    work, store = define(harness, limits=[Limit("builds", concurrency=1)]), harness.store
    _, waiter = line.send([work.s("a"), work.s("a")])
    holder = Holder(1, harness.settings.service, work.spec.consumer, "later", "work", None, "worker", 30.0)
    with harness.database.begin() as admission:
        admission.execute(text("SELECT 1"))
        with harness.database.autocommit("wake") as sql:
            store.get(LimitKeys).reserve(sql, Key(waiter, work.spec.consumer), ["builds"])
            sql.first_row("UPDATE core.limit_keys SET reserved_until = 'infinity' RETURNING 1", {})
            assert store.waiters.wake(sql, holder.service, {"limit:builds": 1}, most=1) == 1
        request = Request("jobs", None, 0.0, is_alone=False, is_frozen=False)
        answer = store.get(LimitKeys).take(DirectSql.of(admission), holder, {"builds": Allowance(1)}, request)
    assert answer.waits_for == "limit:builds"


def test_paused_waiters_leave_the_line(harness, line):
    work = define(harness, limits=[Limit("builds", concurrency=1)])
    line.send([work.s("a").set(tenant="acme") for _ in range(300)])
    other = line.send([work.s("a").set(tenant="globex")])
    with harness.database.begin() as session:
        harness.store.pauses.put(session, harness.settings.service, What.tenant, "acme", reason="x", actor="ann")
    assert line.review() == []
    assert line.read("SELECT job_id FROM core.inbox WHERE relay_error = 'waits for: limit:builds'") == other


@pytest.mark.parametrize("name", ["lock:shared", "rate:api"])
def test_paused_waiters_leave_the_line_of_a_lock_or_a_rate(harness, line, name):
    work = define(harness)
    line.relay.dispatcher.prefilter.all_specs = {}
    park(line, name, [work.s("a").set(tenant="acme") for _ in range(300)])
    other = park(line, name, [work.s("a").set(tenant="globex")])
    with harness.database.begin() as session:
        harness.store.pauses.put(session, harness.settings.service, What.tenant, "acme", reason="x", actor="ann")
    assert line.review() == []
    assert line.read(f"SELECT job_id FROM core.inbox WHERE relay_error = 'waits for: {name}'") == other


def test_free_lock_goes_to_another_queue_if_the_first_does_not_move(harness, line):
    work = define(harness, lock="shared")
    park(line, "lock:shared", [work.s("a").set(queue="unattended") for _ in range(300)])
    other, _ = (park(line, "lock:shared", [work.s("a").set(queue="idle")]) for _ in range(2))
    with harness.database.begin() as holder:
        assert try_lock(DirectSql.of(holder), f"{harness.settings.service}/shared").taken
        assert line.review() == []
    line.relay.reaper.step()
    line.relay.dispatcher.prefilter.step(has_lines=line.relay.reaper.has_lines)
    line.send([])
    assert [row.job_id for row in line.published if row.message.queue == "idle"] == other


def test_rate_is_paced_however_many_other_names_have_waiters(harness, line, monkeypatch):
    monkeypatch.setattr(limits_filter, "PACE_NAMES", 2)
    work = define(harness, limits=[Limit("api", rate="4/s")])
    line.send([work.s("a") for _ in range(60)])
    line.read("""
        UPDATE core.inbox SET relay_error = 'waits for: ' || (ARRAY['lock:', 'unique:'])[1 + mod(id, 2)] || id
        WHERE id IN (SELECT id FROM core.inbox ORDER BY id DESC LIMIT 10) RETURNING 1""")
    line.relay.dispatcher.prefilter.step(has_lines=True)
    assert line.read(f"SELECT count(*) FROM {SCHEDULED}") == [7]
    assert line.relay.dispatcher.prefilter.is_pacing


def test_start_times_last_until_a_rate_is_paced_again(harness, line, monkeypatch):
    monkeypatch.setattr(limits_filter, "PACE_NAMES", 1)
    work = define(harness, limits=[Limit("api", key="{key}", rate="4/s")])
    line.send([work.s(key) for key in "abcdefghij" * 40])
    for _ in range(12):  # a round takes 11 passes, or 5.5 seconds
        line.relay.dispatcher.prefilter._next_pass = 0.0
        line.relay.dispatcher.prefilter.step(has_lines=True)
    assert line.read(f"SELECT count(*) FROM {SCHEDULED} AND relay_error = 'waits for: rate:api:a'")[0] >= 4 * 5.5


@pytest.mark.parametrize("is_overridden", [False, True])
def test_waiters_leave_the_slots_of_a_limit_that_now_only_has_a_rate(harness, line, is_overridden):
    work = define(harness, limits=[Limit("builds", concurrency=1)])
    line.send([work.s("a") for _ in range(5)])

    step = LimitsStep(((Limit("builds", rate="1/s"), None),))
    line.relay.dispatcher.prefilter.all_specs = {"work": replace(work.spec, steps=(step,))}
    with harness.database.begin() as session:
        numbers = Allowance(concurrency=1) if is_overridden else Allowance(burst=2)
        harness.store.get(LimitKeys).set_override(session, harness.settings.service, "builds", numbers, "ann", "x")
    assert len(line.review()) == (0 if is_overridden else 4)


def test_waiter_is_paced_until_it_expires_and_then_leaves_the_line(harness, line):
    work = define(harness, limits=[Limit("api", rate="4/s")])
    line.send([work.s("a").set(expires=55) for _ in range(30)])
    assert line.read("SELECT count(*) FROM core.inbox WHERE leased_until = expires_at") == [25]
    line.relay.dispatcher.prefilter.step(has_lines=True)
    assert line.read("SELECT count(*) FROM core.inbox WHERE leased_until = expires_at") == [18]


def test_next_admission_reports_the_waiters_of_the_slots_that_it_releases(harness, line):
    work = define(harness, limits=[Limit("builds", key="{key}", concurrency=1)])
    line.send([work.s("a"), work.s("a")])
    holder = Holder(1, harness.settings.service, work.spec.consumer, "id", "work", None, "worker", 30.0)
    request = Request("other", None, 0.0, is_alone=True, is_frozen=False)
    with harness.database.autocommit("acquire") as sql:
        harness.store.get(LimitKeys).take(sql, holder, {"builds:a": Allowance(1)}, request)
        holder, request = holder._replace(generation=2), request._replace(previous=1)
        assert harness.store.get(LimitKeys).take(sql, holder, {"builds:b": Allowance(1)}, request).released == {
            "limit:builds:a": 1
        }


@pytest.mark.parametrize(
    ("allowance", "is_alone", "mode"),
    [
        (Allowance(rate="1000/s"), True, "off"),
        (Allowance(rate="1000/s"), False, "on"),
        (Allowance(rate="10/s"), True, "on"),
        (Allowance(concurrency=5, rate="1000/s"), True, "on"),
    ],
)
def test_admission_commits_asynchronously_only_if_a_crash_cannot_exceed_the_limit(harness, allowance, is_alone, mode):
    holder = Holder(1, harness.settings.service, "consumer", "id", "work", None, "worker", 30.0)
    with harness.database.begin() as session:
        session.execute(text("SET LOCAL synchronous_commit = on"))
        request = Request("jobs", None, 0.0, is_alone, is_frozen=False, previous=2)
        assert (
            harness.store.get(LimitKeys).take(DirectSql.of(session), holder, {"api": allowance}, request).waits_for
            is None
        )
        assert session.scalar(text("SHOW synchronous_commit")) == mode


def test_job_with_invalid_arguments_is_left_to_a_worker(harness, line):
    work = define(harness, unique="{key}")
    with harness.database.begin() as session:
        harness.enqueue_many(session, [work.s("a"), work.s("a")])
    line.read("UPDATE core.inbox SET body = '[[], {}, {}]' RETURNING 1")
    line.send([])
    assert len(line.published) == 2


def test_jobs_are_left_to_the_workers_if_merging_fails(harness, line, caplog):
    work = define(harness, unique="{key}")
    with harness.database.begin() as session:
        session.execute(text("ALTER TABLE core.unique_jobs ADD CHECK (false)"))
    line.send([work.s("a"), work.s("a")])
    assert len(line.published) == 2
    assert "leaving unique jobs and limits to the workers" in caplog.text


@pytest.mark.parametrize("options", [{"unique": "{key}"}, {"limits": [Limit("builds", concurrency=1)]}])
def test_every_job_is_published_with_old_grants(harness, line, old_grants, options):
    old_grants()
    harness.database.dispose()
    job_ids = line.send([define(harness, **options).s("a")] * 3)
    line.relay.dispatcher.prefilter.step(has_lines=False)
    assert sorted(row.job_id for row in line.published) == sorted(job_ids)


def test_slow_key_function_takes_a_bounded_part_of_a_batch(harness, line, monkeypatch):
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)

    def look_up(key):
        clock.now += 1
        return key

    work = define(harness, unique=look_up)
    monkeypatch.setattr(prefilter, "time", clock)
    line.send([work.s(str(number)) for number in range(20)])
    assert (len(line.published), clock.now) == (20, 1)
