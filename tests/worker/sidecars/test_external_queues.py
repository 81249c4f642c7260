"""A job whose queue is consumed outside its database is sent once, or fails with the fix."""

from contextlib import ExitStack, closing

import pytest
from celery import Celery
from sqlalchemy import text
from sqlalchemy.orm import Session

from harness import Harness
from harness.db.errors import DatabaseUnavailable
from harness.maintenance.replay import replay
from harness.store.monitoring.activity import Activity
from harness.worker.sidecars import external_queues
from harness.worker.sidecars.relay import build_relay
from tests.rigs.servers import Template
from tests.rigs.workers import on_one_broker, until

pytestmark = pytest.mark.slow


class Sender:
    """An app whose tables are in a schema of their own, and whose jobs go to the queue `jobs`."""

    def __init__(self, broker, database, state, service="web", **settings):
        self.state, self.app = state, Celery(service, broker=broker, set_as_current=False)
        self.app.conf.task_default_queue = "jobs"
        self.harness = Harness(self.app, database_url=database, schema="web", **settings)
        self.relay = build_relay(self.harness)

        @self.harness.job(name="credit", shared=False)
        def credit(session: Session, points: int = 1) -> None: ...

        with self.app.connection_for_write() as connection:
            self.app.amqp.queues["jobs"](connection.default_channel).declare()

    def enqueue(self, job_id, **options):
        with self.harness.database.begin() as session:
            self.harness.enqueue(session, self.app.tasks["credit"], job_id=job_id, **options)

    def resend(self):
        """Let every lease expire, and publish what is due."""
        self.state.sql(
            "UPDATE web.inbox SET leased_until = now(), available_at = now() - interval '1 hour' WHERE dispatches > 0"
        )
        self.relay.dispatcher.cursor.progress.rewind()
        self.relay.step()

    def take_messages(self, most=100):
        """Consume as a plain Celery worker would, and return the number of messages."""
        with self.app.connection_for_read() as connection:
            return sum(connection.default_channel.basic_get("jobs", no_ack=True) is not None for _ in range(most))

    def list_rows(self):
        return self.state.sql("SELECT job_id FROM web.inbox")

    def list_dead_letters(self):
        return self.state.sql("SELECT * FROM web.dead_letters WHERE resolved_at IS NULL")

    def close(self):
        self.relay.dispatcher.outlet.publish.close()
        self.harness.close()
        self.app.close()


@pytest.fixture
def database(servers):
    url = servers.databases().make(Template(schemas=("core", "web")))
    yield url
    servers.databases().drop(url)


@pytest.fixture
def open_sender(broker_url, database, state, monkeypatch):
    monkeypatch.setattr(external_queues, "RECHECK_AFTER", 0.0)
    monkeypatch.setattr("harness.worker.reporting.queues.BROKER_TIMEOUT", 60.0)
    with ExitStack() as stack:
        yield lambda **settings: stack.enter_context(closing(Sender(broker_url, database, state, **settings)))


def test_job_taken_by_a_plain_worker_becomes_a_dead_letter(open_sender):
    web = open_sender()
    web.enqueue("j")
    assert [web.resend() or web.take_messages(2) for _ in range(4)] == [1, 1, 0, 0]
    [letter] = web.list_dead_letters()
    assert (letter.reason, web.list_rows()) == ("outcome_unknown", [])
    assert "add it to harness_external_queues" in letter.error_message


@on_one_broker
def test_consumer_that_lags_behind_is_noticed(open_sender):
    web = open_sender()
    web.enqueue("j")
    for _ in range(5):
        web.resend()
    assert web.list_dead_letters() == []  # a queue that nobody reads is only waiting for its worker
    web.take_messages(2)
    web.resend()
    assert len(web.list_dead_letters()) == 1


@on_one_broker
def test_lost_messages_are_resent_to_a_queue_of_this_database(open_sender):
    web = open_sender()
    with web.harness.database.begin() as session:
        Activity("web").report(session, "billing", {"run": "r", "completed": 0, "retried": 0, "queues": {"jobs": 0}})
    web.enqueue("j")
    assert [web.resend() or web.take_messages(2) for _ in range(4)] == [1, 1, 1, 1]


@on_one_broker
def test_outage_during_the_search_for_consumers_does_not_strand_the_batch(open_sender, monkeypatch):
    def disconnect(*_):
        raise DatabaseUnavailable("connection lost")

    web = open_sender()
    web.enqueue("resent")
    assert [web.resend() or web.take_messages(2) for _ in range(2)] == [1, 1]
    web.enqueue("new")
    monkeypatch.setattr(Activity, "may_consume", disconnect)
    web.resend()
    assert web.take_messages(3) == 2


@on_one_broker
def test_worker_lists_its_queues_before_it_consumes(start_worker, place):
    start_worker(concurrency=1, options=["-Q", "reports"])
    with place.database.begin() as session:
        session.execute(text("DELETE FROM core.workers WHERE service = 'tests'"))  # a busy solo worker has no report
        assert [Activity("core").may_consume(session, queue) for queue in ("reports", "jobs")] == [True, False]


@on_one_broker
def test_job_for_another_schema_runs_once_before_and_after_the_fix(open_sender, start_worker, state):
    start_worker(concurrency=1)
    web = open_sender()
    web.enqueue("early")
    web.resend()
    until(lambda: state.settled("early"))
    [letter] = until(lambda: web.resend() or web.list_dead_letters(), 60)

    for service in ("web", "tests"):  # the second is also the receiver's
        fixed = open_sender(service=service, external_queues=["jobs"])
        if service == "web":
            replay(
                fixed.harness.database,
                fixed.harness.store,
                "web",
                letter.id,
                "ada",
                fixed.harness.events,
                "checked",
                no_effect=True,
            )
        for _ in range(2):
            fixed.enqueue(service)
            fixed.resend()
            assert fixed.list_rows() == []
    fixed.enqueue("last")
    fixed.resend()
    until(lambda: state.settled("last"))
    assert [state.effects(job_id) for job_id in ("early", "web", "tests")] == [1, 1, 1]
    assert (web.list_dead_letters(), state.letters()) == ([], [])


@on_one_broker
def test_ordered_job_is_not_sent_to_an_external_queue(open_sender):
    web = open_sender(external_queues=["jobs"])
    web.enqueue("j", ordering_key="account:7")
    web.resend()
    [letter] = web.list_dead_letters()
    assert ("without ordering_key" in letter.error_message, web.take_messages(1)) == (True, 0)
