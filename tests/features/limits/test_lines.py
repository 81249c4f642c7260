"""The order in which waiting jobs get a limit, and the cost of that while a snapshot is open."""

from contextlib import contextmanager

import pytest
from sqlalchemy import text

from harness import Limit, UsageError
from harness.db.dbapi.direct import DirectSql
from harness.features.limits.queries import LimitKeys, Request
from harness.features.limits.values import Allowance
from harness.outcomes.outcome import Completed, Deferred
from harness.store.leases.holders import Holder
from tests.features.limits.lines import SCHEDULED, Line, define, record

ONE = Limit("builds", concurrency=1)
brokers = pytest.mark.parametrize(("highest_first", "urgent", "usual", "idle"), [(True, 200, 5, 0), (False, 0, 5, 9)])


@brokers
@pytest.mark.parametrize("atomic", [True, False])
@pytest.mark.parametrize("numbers", [{"concurrency": 1}, {"rate": "1/m"}])
def test_prioritized_limit_starts_the_most_urgent_waiter_first(
    harness, harness_jobs, highest_first, urgent, usual, idle, atomic, numbers
):
    harness.highest_first = highest_first
    build = record(harness, Limit("builds", prioritized=True, **numbers), atomic=atomic)
    with harness_jobs.running(build, ""):
        for label, priority in (("idle 1", idle), ("idle 2", idle), ("usual", usual), ("urgent", urgent)):
            build.apply_async((label,), priority=priority)
            harness_jobs.advance(1)
    harness_jobs.advance(300)
    assert build.runs == ["urgent", "usual", "idle 1", "idle 2"]


def test_other_limits_ignore_priorities(harness, harness_jobs):
    build = record(harness, ONE)
    with harness_jobs.running(build, ""):
        for priority in (5, 0, 9):
            build.apply_async((str(priority),), priority=priority)
            harness_jobs.advance(1)
    harness_jobs.advance(0)
    assert build.runs == ["5", "0", "9"]


def test_definitions_must_agree_on_priorities(harness):
    record(harness, ONE)
    with pytest.raises(Exception, match="1 at once in total, prioritized for job work"):
        define(harness, limits=[Limit("builds", concurrency=1, prioritized=True)])
    with pytest.raises(UsageError, match="prioritized must be True or False"):
        Limit("builds", concurrency=1, prioritized="yes")


@pytest.mark.parametrize("atomic", [True, False])
def test_woken_job_is_not_overtaken_on_its_way_through_the_broker(harness, harness_jobs, atomic):
    build = record(harness, ONE, atomic=atomic)
    with harness_jobs.running(build, ""):
        build.delay("woken")
        harness_jobs.advance(1)
    assert isinstance(harness_jobs.run(build, "newer"), Deferred)
    harness_jobs.advance(0)
    assert build.runs == ["woken", "newer"]
    assert harness_jobs.run(build, "last") == Completed()


class Slots:
    """Does to the tables what the workers of `work` do, with real commits."""

    def __init__(self, harness, limit):
        self.harness, self.line, self.limit = harness, Line(harness), limit
        self.work, self.service, self.runs = define(harness, limits=[limit]), harness.settings.service, 0
        self.keys, self.waiters = harness.store.get(LimitKeys), harness.store.waiters

    def take(self, sql, job_id="new", queue="celery"):
        """Return the holder of a slot, or None if the job has to wait."""
        self.runs += 1
        holder = Holder(self.runs, self.service, self.work.spec.consumer, job_id, "work", None, "worker", 30.0)
        request = Request(queue, None, 0.002, is_alone=True, is_frozen=False, is_stored=True)
        return None if self.keys.take(sql, holder, {"builds": self.limit.allowance}, request).waits_for else holder

    def finish(self, sql, holder):
        sql.first_row("DELETE FROM core.inbox WHERE job_id = %(job_id)s RETURNING 1", holder._asdict())
        if names := self.waiters.release(sql, holder, None, {}):
            self.waiters.wake(sql, self.service, names, most=1, is_holder=True, is_durable=False)

    def list_woken(self):
        return self.line.read("SELECT job_id FROM core.inbox WHERE relay_error IS NULL AND generation > 0 ORDER BY id")

    def wait(self, count, **options):
        """Put jobs in line behind a running one, and return their IDs and its holder."""
        first, *waiting = self.line.send([self.work.s("a").set(**options) for _ in range(count + 1)])
        with self.harness.database.autocommit("acquire") as sql:
            return waiting, self.take(sql, first)


@pytest.mark.parametrize(("queue", "seconds"), [("celery", 30), ("other", 2)])
def test_woken_job_keeps_its_turn_for_a_bounded_time(harness, queue, seconds):
    slots = Slots(harness, ONE)
    _, running = slots.wait(1)
    with harness.database.begin() as session:  # now() is constant within a transaction
        slots.finish(sql := DirectSql.of(session), running)
        session.execute(text("UPDATE core.inbox SET available_at = now() + interval '1 h'"))
        assert slots.take(sql, queue=queue) is None
        session.execute(text("UPDATE core.inbox SET available_at = now() - :s * interval '1 s'"), {"s": seconds})
        assert slots.take(sql, queue=queue)


def test_free_slot_wakes_one_job_however_often_it_is_noticed(harness):
    slots = Slots(harness, ONE)
    _, running = slots.wait(3)
    with harness.database.autocommit("release") as sql:
        slots.finish(sql, running)
        for most in (1, 500):
            assert slots.waiters.wake(sql, slots.service, {"limit:builds": 1}, most) == 0
    assert len(slots.list_woken()) == 1


@brokers
def test_relay_puts_an_urgent_job_first_in_line_even_after_pruning(harness, highest_first, urgent, usual, idle):
    harness.highest_first = highest_first
    slots = Slots(harness, Limit("builds", concurrency=1, prioritized=True))
    _, running = slots.wait(20, priority=idle)
    job_ids = slots.line.send([slots.work.s("a").set(priority=urgent, queue="urgent")])
    with harness.database.begin() as session:
        slots.keys.prune(session, slots.service, 10)
        slots.finish(DirectSql.of(session), running)
    assert slots.list_woken() == job_ids


@brokers
def test_urgent_job_gets_the_next_start_time(harness, highest_first, urgent, usual, idle):
    harness.highest_first = highest_first
    work, line = define(harness, limits=[Limit("api", rate="1/h", prioritized=True)]), Line(harness)
    line.relay.dispatcher.prefilter._next_pass = float("inf")
    line.send([work.s("a").set(priority=idle) for _ in range(20)])
    job_ids = line.send([work.s("a").set(priority=urgent)])
    with harness.database.begin() as session:
        for each in line.relay.dispatcher.prefilter.filters:
            each.step(session)
    assert line.read(f"SELECT job_id FROM {SCHEDULED}") == job_ids


@contextmanager
def open_snapshot(harness):
    with harness.database.begin() as session:
        session.execute(text("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT FROM core.holders"))
        yield


def count_buffers(session):
    read = "SELECT sum(pg_stat_get_xact_blocks_fetched(oid)) FROM pg_class WHERE relnamespace = 'core'::regnamespace"
    return int(session.scalar(text(read)))


def measure(harness, jobs, run):
    """Return the buffers per job of the first and the last hundred jobs during a snapshot."""
    costs = []
    with open_snapshot(harness):
        for _ in range(jobs // 50):
            with harness.database.begin() as session:
                before = count_buffers(session)
                for _ in range(50):
                    run(DirectSql.of(session))
                costs.append((count_buffers(session) - before) / 50)
    print(costs)
    return sum(costs[:2]) / 2, sum(costs[-2:]) / 2


@pytest.mark.slow
@pytest.mark.parametrize("numbers", [{"concurrency": 2}, {"rate": "1000000/s"}])
def test_open_snapshot_does_not_slow_an_admission(harness, numbers):
    slots = Slots(harness, Limit("builds", **numbers))
    with harness.database.autocommit("acquire") as sql:
        slots.take(sql, "long")
    first, last = measure(harness, 1000, lambda sql: slots.finish(sql, slots.take(sql)))
    assert last < first * 1.25


@pytest.mark.slow
@pytest.mark.parametrize("prioritized", [False, True])
def test_open_snapshot_does_not_slow_a_line(harness, prioritized):
    slots = Slots(harness, Limit("builds", concurrency=1, prioritized=prioritized))
    _, running = slots.wait(500)
    slots.line.read("UPDATE core.inbox SET created_at = created_at - (2000 - id) * interval '1 s' RETURNING 1")
    waiting, held = slots.line.read("SELECT job_id FROM core.inbox WHERE generation > 0 ORDER BY id DESC"), [running]

    def run(sql):
        slots.finish(sql, held.pop())
        held.append(slots.take(sql, waiting.pop()))

    first, last = measure(harness, 500, run)
    assert last < first * 1.25


@pytest.fixture
def bookmarked(harness):
    """Return `Slots` with two slots, one of which is held from before the key's bookmarks, and its holder."""
    slots = Slots(harness, Limit("builds", concurrency=2))
    with open_snapshot(harness), harness.database.autocommit("acquire") as sql:
        oldest = slots.take(sql)
        for _ in range(40):
            slots.finish(sql, slots.take(sql))
    assert slots.line.read("SELECT older_holders FROM core.limit_keys") == [[oldest.generation]]
    return slots, oldest


def test_slot_that_is_older_than_the_bookmark_is_counted_when_it_changes_hands(harness, bookmarked):
    slots, oldest = bookmarked
    request = Request("celery", None, 0.0, is_alone=True, is_frozen=False, previous=oldest.generation)
    with open_snapshot(harness), harness.database.autocommit("acquire") as sql:
        with harness.database.begin() as session:
            heir = oldest._replace(generation=1000)
            assert slots.keys.take_quickly(DirectSql.of(session), heir, {"builds": Allowance(2)}, request)
            for _ in range(40):
                slots.finish(sql, slots.take(sql))
        assert [bool(slots.take(sql)) for _ in range(2)] == [True, False]


def test_relay_finds_a_waiter_that_an_older_release_has_put_before_the_bookmark(harness, bookmarked):
    slots, _ = bookmarked
    slots.line.send([slots.work.s("a")])
    slots.line.read("""UPDATE core.inbox SET relay_error = 'waits for: limit:builds', generation = 1,
        created_at = now() - interval '1 h' RETURNING 1""")
    with harness.database.autocommit("wake") as sql:
        assert slots.waiters.wake(sql, slots.service, {"limit:builds": 2}, most=500) == 1
