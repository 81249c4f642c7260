"""Count the round trips that `unique=` and `status=True` add to a job, in PostgreSQL's log."""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace

import pytest
from celery import Celery
from sqlalchemy import text

from harness import Harness, Unique
from harness.delivery.steps import OptionStep
from harness.features.status.step import StatusStep
from harness.features.unique.step import UniqueStep
from harness.outcomes.outcome import Completed, Deferred
from tests.delivery.running import DELIVERY, Runner, never
from tests.rigs.dead_letters import Place, arrival
from tests.rigs.servers import Databases

UNIQUE = {"unique": Unique(), "steps": (UniqueStep(Unique(), lambda arguments, tenant: "key"),)}
STATUS = {"status": True, "steps": (StatusStep(lambda result: None, binding=True),)}


@pytest.fixture(scope="module")
def server(servers):
    service = servers.own_postgres(log_statement="all")
    yield service
    servers.discard(service)


@pytest.fixture
def runner(server, monkeypatch):
    place = Place(Databases(server.url).make())
    yield Runner(place, monkeypatch)
    place.database.dispose()


@contextmanager
def logged(server) -> Iterator[list[str]]:
    """Provide a list that gets the round trips of the block, without the notifications, which depend on timing."""
    start = len(server.log.read_text())
    yield (sent := [])
    trips = server.log.read_text()[start:].split("statement: ")[1:]
    sent += [each for each in trips if not each.startswith("SELECT pg_notify")]


def test_unique_job_takes_four_round_trips_to_be_stored_and_seven_to_run(server, runner):
    for job_id in ("connects", "counted"):
        with logged(server) as storing:
            assert isinstance(runner.run(never, replace(DELIVERY, arrival=arrival(job_id)), **UNIQUE), Deferred)
        delivery = runner.relay()
        with logged(server) as running:
            assert runner.run(delivery=delivery, **UNIQUE) == Completed()
    assert (len(storing), len(running)) == (4, 7), (storing, running)


def test_job_with_a_status_takes_six_round_trips_to_run(server, runner):
    for job_id in ("connects", "counted"):
        runner.place.wait(job_id)
        delivery = runner.relay()
        with logged(server) as running:
            assert runner.run(delivery=delivery, **STATUS) == Completed()
    assert len(running) == 6, running


def test_job_with_a_status_takes_two_round_trips_to_send(server, runner):
    app = Celery("trips", broker="memory://", set_as_current=False)
    with closing(Harness(app, service="trips", database_url=runner.place.url)) as harness:

        @harness.job(status=True, shared=False)
        def watched() -> None: ...

        for _ in range(2):
            with logged(server) as sending:
                watched.delay()
    assert len(sending) == 2, sending
    assert runner.place.one("SELECT count(*) FROM core.inbox") == 2


@pytest.mark.parametrize(("others", "is_durable"), [((), False), ((OptionStep(),), True)])
def test_start_of_a_status_waits_for_the_disk_only_beside_another_option(server, runner, others, is_durable):
    def read_durability(session, job):
        return session.scalar(text("SHOW synchronous_commit"))

    runner.place.wait("j")
    delivery = runner.relay()
    usual = runner.place.one("SHOW synchronous_commit")
    with logged(server) as running:
        outcome = runner.run(read_durability, delivery, status=True, steps=(*STATUS["steps"], *others))
    assert outcome == Completed(usual)
    [start] = [each for each in running if "INSERT INTO core.job_progress" in each]
    assert ("synchronous_commit" not in start) == is_durable


@pytest.mark.parametrize("options", [UNIQUE, STATUS], ids=["unique", "status"])
def test_lease_that_has_ended_before_the_fence_is_taken_again(runner, options):
    def count_leases(session, job):
        return session.scalar(text("SELECT count(*) FROM core.holders"))

    if options is UNIQUE:
        runner.run(never, **UNIQUE)
    else:
        runner.place.wait("j")
    delivery = runner.relay()
    point = "screen_unique committed" if options is UNIQUE else "acquire committed"
    runner.at(point, lambda: runner.place.run("DELETE FROM core.holders"))
    assert runner.run(count_leases, delivery, **options) == Completed(1)
