"""A rate is not left unused while jobs wait for it. Within one transaction, now() does not advance."""

import threading
from contextlib import closing
from itertools import pairwise
from types import SimpleNamespace

import pytest

from harness import Limit
from harness.features.limits.queries import LimitKeys
from harness.features.limits.step import HORIZON, pace
from harness.relay.wake_up import WakeUp
from harness.store.fence import Key
from harness.store.leases.waiters import Place
from tests.features.limits.lines import SCHEDULED, Line, define, park


class RateLine(Line):
    """A line for a rate whose next start is in `debt` seconds. Each job has arrived in its own transaction."""

    def __init__(self, harness, jobs, debt=1.0, **numbers):
        super().__init__(harness)
        self.service, self.limit = harness.settings.service, Limit("api", **numbers)
        self.debt = debt
        self.work = define(harness, limits=[self.limit])
        self.relay.dispatcher.prefilter, self.prefilter = None, self.relay.dispatcher.prefilter
        self.job_ids = [self.join() for _ in range(jobs)]
        self.read(f"""INSERT INTO core.limit_keys (service, name, charged_at, paid_at, spacing)
            VALUES ('{self.service}', 'api', now(), now() + interval '{debt} s', {self.limit.allowance.spacing})
            RETURNING 1""")

    def join(self, **options):
        return park(self, "rate:api", [self.work.s("a").set(**options)])[0]

    def pace(self, session, horizon=HORIZON):
        """Count the debt from the start of this transaction, however long the setup took."""
        restart = f"UPDATE core.limit_keys SET charged_at = now(), paid_at = now() + interval '{self.debt} s'"
        session.connection().exec_driver_sql(restart)
        pace(session, self.harness.store, self.service, {"api": self.limit.allowance}, horizon)


def read_times(session):
    """Return the start time of each job that has one, earliest first."""
    query = f"SELECT job_id, leased_until FROM {SCHEDULED} ORDER BY leased_until"
    return dict(session.connection().exec_driver_sql(query).all())


def update(session, job_id, change):
    session.connection().exec_driver_sql(f"UPDATE core.inbox SET {change} WHERE job_id = '{job_id}'")


@pytest.mark.parametrize("rate", ["5/s", "1/h"])
def test_older_job_that_joins_the_line_gets_the_next_start_time(harness, rate):
    line = RateLine(harness, 12, rate=rate)
    with harness.database.begin() as session:
        line.pace(session)
        before = read_times(session)
        *others, retry = line.job_ids
        update(session, retry, "created_at = created_at - interval '1 minute'")
        line.pace(session)
        after = read_times(session)
        assert [*after] == [retry, *others][: len(before)]
        assert abs((after[retry] - before[others[0]]).total_seconds()) < 0.001


def test_refused_job_restores_the_order_of_all_start_times(harness):
    line = RateLine(harness, 30, rate="5/s")
    with harness.database.begin() as session:
        line.pace(session, horizon=5)
        refused, *others, oldest = read_times(session)
        update(session, oldest, "created_at = created_at - interval '1 minute'")
        update(session, refused, "leased_until = now() + interval '1 hour'")
        line.pace(session, horizon=5)
        after = read_times(session)
        assert [*after] == [oldest, refused, *others[:-1]]
        assert {round((later - earlier).total_seconds(), 3) for earlier, later in pairwise(after.values())} == {0.2}


@pytest.mark.parametrize(("order", "urgent", "idle"), [(1, 0, 9), (-1, 9, 0)])
def test_urgent_job_takes_the_next_start_time_and_keeps_it(harness, order, urgent, idle):
    line = RateLine(harness, 0, rate="5/s", prioritized=True)
    first, *_, last = (line.join(priority=idle) for _ in range(8))
    line.read(f"UPDATE core.limit_keys SET priority_order = {order} RETURNING 1")
    with harness.database.begin() as session:
        line.pace(session)
        update(session, last, f"priority = {urgent}")
        line.pace(session)
        assert [*read_times(session)][:2] == [last, first]
        assert not harness.store.get(LimitKeys).withdraw(session, line.service, ["api"], HORIZON)


def test_first_of_two_jobs_that_join_together_is_next(harness):
    line = RateLine(harness, 2, rate="5/s")
    place = Place(line.service, "rate:api", since=None)
    with harness.database.autocommit("pace") as sql:
        keys = [Key(job_id, line.work.spec.consumer) for job_id in line.job_ids]
        assert [harness.store.get(LimitKeys).has_unscheduled(sql, place, key) for key in keys] == [False, True]


def test_relay_publishes_a_job_in_the_pass_that_gives_it_a_start_time(harness):
    line = RateLine(harness, 1, debt=0, rate="5/s")
    relay, stop, line.published = line.relay, threading.Event(), []
    relay.dispatcher.prefilter = line.prefilter
    relay.wake = SimpleNamespace(channel="rows", wait=lambda _: stop.set() or set(), close=lambda: None)
    relay.run(stop)
    assert [row.job_id for row in line.published] == line.job_ids


def test_workers_that_lease_for_themselves_hear_of_start_times(harness):
    line = RateLine(harness, 1, rate="5/s")
    with closing(WakeUp(harness.database, harness.settings.schema_name, line.service)) as listener:
        assert listener.listen()
        line.prefilter.step(has_lines=True)
        assert listener.wait(30)
