"""Limited jobs, and a relay without a broker that moves their lines."""

import pytest
from sqlalchemy import text

from harness.outcomes.outcome import Events
from harness.relay.dispatcher import PublishResult
from harness.worker.sidecars.relay import build_prefilter
from tests.rigs.publishing import assemble_relay

#: The waiters that have a start time.
SCHEDULED = "core.inbox WHERE relay_error IS NOT NULL AND leased_until < now() + interval '1 minute'"


class Line:
    """A relay whose broker is the list `published`."""

    def __init__(self, harness):
        self.harness, self.published = harness, []
        self.relay = assemble_relay(harness.database, harness.store, harness.settings.service, self.publish, Events())
        self.relay.dispatcher.prefilter = build_prefilter(harness)

    def publish(self, rows):
        self.published += rows
        return PublishResult({row.id for row in rows})

    def send(self, calls):
        """Enqueue the calls, let the relay handle them, and return their IDs."""
        with self.harness.database.begin() as session:
            job_ids = [each.job_id for each in self.harness.enqueue_many(session, calls)]
        while self.relay.step():
            pass
        return job_ids

    def review(self):
        """Return the rows that are published after a review of the lines."""
        self.published = []
        self.relay.dispatcher.prefilter.review()
        self.relay.dispatcher.cursor.progress.rewind()
        self.send([])
        return self.published

    def read(self, query):
        with self.harness.database.begin() as session:
            return session.scalars(text(query)).all()


@pytest.fixture
def line(harness):
    return Line(harness)


def define(harness, **options):
    """Define a job that takes a key and does nothing."""

    @harness.job(name="work", shared=False, **options)
    def work(key: str) -> None: ...

    return work


def park(line, name, calls):
    """Put jobs in line for a name, as their workers would, and return their IDs."""
    line.published = []
    job_ids = line.send(calls)
    with line.harness.database.autocommit("park") as sql:
        line.harness.store.waiters.park_unsent(sql, {row.id: name for row in line.published})
    return job_ids


def record(harness, limit, **options):
    """Define a job that lists its runs in `runs`."""

    @harness.job(name="build", shared=False, limits=[limit], **options)
    def build(label: str) -> None:
        build.runs.append(label)

    build.runs = []
    return build
