"""The relay merges unique jobs, keeps the jobs of a full limit out of the broker, and paces rates."""

from dataclasses import replace
from itertools import pairwise

import pytest
from sqlalchemy import text

from harness import Limit
from harness.core.outcome import Events
from harness.relay import Relay, Sent
from harness.store.fence import Key
from harness.worker.prefilter import build_prefilter


class Line:
    """A relay whose broker is the list `published`."""

    def __init__(self, harness):
        self.harness, self.published = harness, []
        self.relay = Relay(harness.database, harness.store, harness.settings.service, self.publish, Events())
        self.relay.prefilter = build_prefilter(harness)

    def publish(self, rows):
        self.published += rows
        return Sent({row.id for row in rows})

    def send(self, calls):
        """Enqueue the calls, let the relay handle them, and return their IDs."""
        with self.harness.database.begin() as session:
            job_ids = [each.job_id for each in self.harness.enqueue_many(session, calls)]
        while self.relay.step():
            pass
        return job_ids

    def read(self, query):
        with self.harness.database.begin() as session:
            return session.scalars(text(query)).all()


@pytest.fixture
def line(harness):
    return Line(harness)


def define(harness, **options):
    @harness.job(name="work", shared=False, **options)
    def work(key: str) -> None: ...

    return work


def test_only_the_newest_job_of_each_key_in_a_batch_is_published(harness, line):
    work = define(harness, unique="{key}")
    job_ids = line.send([work.s(key) for key in "ab" * 40])
    assert {row.job_id for row in line.published} == {*job_ids[-2:]}
    assert line.read("SELECT count(*) FROM core.inbox") == [2]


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
        line.relay.prefilter.specs = {"work": replace(work.spec, limits=())}
    line.relay.prefilter.step(has_rates=True)
    scheduled = "core.inbox WHERE relay_error IS NOT NULL AND leased_until < now() + interval '1 minute'"
    times = line.read(f"SELECT leased_until FROM {scheduled} ORDER BY 1")
    assert len(times) == 7
    assert {round((later - earlier).total_seconds(), 3) for earlier, later in pairwise(times[1:])} == {0.25}


def test_survivor_waits_for_stored_jobs_that_no_relay_has_read(harness, line):
    work = define(harness, unique="{key}")
    *_, survivor = line.send([work.s("a"), work.s("a")])

    def may_have_more():
        with harness.database.begin() as session:
            return harness.store.unique.may_have_more(session, Key(survivor, work.spec.consumer), None)

    assert not may_have_more()
    with harness.database.begin() as session:
        harness.enqueue(session, work, "a")
    assert may_have_more()
    line.read("UPDATE core.unique_jobs SET turn_at = now() - interval '1 minute' RETURNING 1")
    assert not may_have_more()
