"""Messages that are unusual, or that change while they wait."""

from contextlib import closing
from datetime import date

import kombu
import pytest
from celery.contrib.migrate import republish
from kombu.common import maybe_declare
from kombu.pidbox import Mailbox
from kombu.utils import json as kombu_json
from sqlalchemy.orm import Session

from harness import NoRoute, UsageError
from harness.core import failpoints
from harness.store.inbox import dumps
from tests.rigs.workers import client, until
from tests.transport.site import URL, open_site


class Money:
    """A type that only the sender registers."""


@pytest.fixture
def money(monkeypatch):
    monkeypatch.setitem(kombu_json._encoders, Money, ("money", lambda _: "5 EUR"))
    return Money()


@pytest.fixture(scope="module")
def running(servers, tmp_path_factory):
    with open_site(servers, tmp_path_factory.mktemp("running")) as site:
        site.start(queues="jobs,created,everyone")
        yield site


def test_message_that_celery_migrates_from_a_broker_runs(running, redis_url):
    with closing(client(redis_url)) as old, old.connection() as source, running.app.producer_or_acquire() as producer:
        sent = [old.send_task(task).id for task in ("early", "credit")]
        for _ in sent:
            republish(producer, message := source.default_channel.basic_get("jobs"))
            message.ack()
    assert [len(running.wait(each)) for each in sent] == [1, 1]


def test_row_that_an_earlier_release_stored_with_body_encoding_runs(running):
    sent = running.send("early", "kept", queue="other")
    change = "UPDATE core.inbox SET queue = 'jobs', properties = :properties WHERE queue = 'other'"
    running.state.sql(change, properties=dumps({"body_encoding": "base64"}))
    assert running.wait(sent) == ["kept"]


def test_job_that_arrives_by_broadcast_is_retried_in_a_stored_queue(running):
    assert len(running.wait(running.send("route_of_job", queue="everyone"), runs=2)) == 2


def test_undecodable_messages_that_share_an_id_each_leave_a_dead_letter(running):
    with running.app.producer_or_acquire() as producer:
        for body in (b"first", b"second", b"second", b"first"):
            content = {"content_type": "application/json", "content_encoding": "utf-8"}
            producer.publish(body, routing_key="jobs", headers={"task": "early", "id": "shared"}, **content)
            until(lambda: not running.count("task = 'early' AND queue = 'jobs'"), 60)
    letters = running.state.sql("SELECT body FROM core.dead_letters WHERE starts_with(job_id, 'shared') ORDER BY id")
    assert [bytes(body) for (body,) in letters] == [b"first", b"second"]


@pytest.mark.parametrize("queue", ["everyone", "jobs"])
def test_task_with_an_unregistered_header_type_fails_alone(running, money, queue):
    sent = running.send("early", queue=queue, headers={"price": money})
    running.wait(running.send("early"))
    assert until(lambda: running.state.letter(sent), 60).reason == "undecodable"
    assert running.notes(sent) == []


def test_unreadable_control_message_is_logged_and_dropped(running, money):
    letters = len(running.state.letters())
    exchange = running.app.control.mailbox.exchange
    with running.app.producer_or_acquire() as producer:
        producer.publish({}, exchange=exchange, declare=[exchange], headers={"price": money})
        producer.publish("{", exchange=exchange, content_type="application/json", content_encoding="utf-8")
    running.workers[0].wait_for_log("'celery.pidbox' that cannot be read")
    running.workers[0].wait_for_log("Dropping a remote control message")
    assert running.app.control.ping(timeout=60, limit=1)
    assert len(running.state.letters()) == letters


def test_reply_to_another_process_does_not_end_the_wait(running, monkeypatch):
    def publish_after_another_reply(mailbox, *args, **options):
        maybe_declare(mailbox.reply_queue(mailbox.connection.default_channel))
        mailbox._publish_reply({}, mailbox.reply_exchange.name, "another-process", "its-ticket")
        publish(mailbox, *args, **options)

    publish = Mailbox._publish
    monkeypatch.setattr(Mailbox, "_publish", publish_after_another_reply)
    assert running.app.control.ping(timeout=60, limit=1)


def test_header_keeps_a_type_that_kombu_knows(running):
    assert running.wait(running.send("header", "day", headers={"day": date(2026, 3, 1)})) == [repr(date(2026, 3, 1))]


@pytest.mark.parametrize("task", ["route", "route_of_job"])
def test_topic_message_keeps_its_exchange_and_key_after_a_retry(running, task):
    bound = {"exchange": kombu.Exchange("orders", "topic"), "routing_key": "order.created"}
    assert running.wait(running.send(task, **bound), 2) == ["orders order.created"] * 2


def test_revoked_countdown_never_runs_on_later_workers(site):
    @site.harness.job(name="credit", shared=False)
    def credit(): ...

    first = site.start()
    web = site.connect(URL, service="web").app
    plain = site.send("early", countdown=3600)
    job = credit.apply_async(countdown=3600).id
    foreign = web.send_task("late", countdown=3600).id
    stamped = site.app.signature("early", options={"batch": "b1", "stamped_headers": ["batch"]})
    stamped = stamped.apply_async(countdown=3600).id
    kept = site.send("early", countdown=3600)
    site.app.control.revoke([plain, job, foreign])
    site.app.control.revoke_by_stamped_headers({"batch": ["b1", "b2"]})
    first.stop()
    site.state.sql("UPDATE core.inbox SET available_at = now()")
    second = site.start()
    for task in (f"early[{plain}]", f"late[{foreign}]", f"early[{stamped}]"):
        second.wait_for_log(f"Discarding revoked task: {task}")
    assert until(lambda: site.state.letter(job), 60).reason == "revoked"
    until(lambda: site.count() == 1, 60, f"only {kept} waits for its ETA")
    assert [site.notes(each) for each in (plain, job, foreign, stamped)] == [[]] * 4
    site.app.send_task("harness.replay", kwargs={"letter_ids": [site.state.letter(job).id], "actor": "tests"})
    site.wait(job)


def test_revocation_leaves_another_services_own_task_of_that_id(site):
    site.start(service="billing").stop()
    site.connect(URL, service="billing").app.send_task("early", task_id="order-1")
    site.start().stop()
    site.app.control.revoke("order-1")
    site.start(service="billing")
    assert site.wait("order-1") == [""]


@pytest.mark.parametrize("way", ["delay", "sending", "enqueue", "broadcast"])
def test_message_above_the_limit_is_refused(servers, tmp_path, way):
    with open_site(servers, tmp_path, broker_transport_options={"max_message_size": 1000}) as site:

        @site.harness.job(name="keep", shared=False)
        def keep(text: str): ...

        def send(session, text):
            if way == "enqueue":
                site.harness.enqueue(session, keep, text)
            elif way == "sending":
                with site.harness.sending(session):
                    keep.delay(text)
            else:
                site.send("early", text, queue="everyone" if way == "broadcast" else "jobs")

        with Session(site.harness.database.engine) as session, session.begin():
            with pytest.raises(UsageError, match=r"accepts 1000\..*max_message_size"):
                send(session, "x" * 1000)
            send(session, "x" * 500)
        assert site.count() + len(site.state.sql("SELECT FROM core.broadcasts")) == 1


def test_purge_says_what_it_left(site, caplog):
    site.send("early")
    site.send("early", countdown=3600)
    assert site.app.control.purge() == 1
    [warning] = [each.getMessage() for each in caplog.records if "purge" in each.getMessage()]
    assert "left 1 task in the queue 'jobs'" in warning
    assert "harness empty-copy" in warning


def test_message_to_an_exchange_without_a_known_binding_raises(site):
    queue = kombu.Queue("indexer", kombu.Exchange("documents", "topic"), "document.#")
    with site.app.connection() as other:
        queue(other).declare()
    with site.app.connection() as connection:
        producer = connection.Producer(exchange=queue.exchange, routing_key="document.saved")
        with pytest.raises(NoRoute, match=r"'documents' with the routing key 'document\.saved'"):
            producer.publish({}, retry=True)
        producer.publish({}, declare=[queue])
        producer.publish({}, exchange="celeryev")
        producer.publish({}, exchange="reply.celery.pidbox")
        connection.Producer(exchange=kombu.Exchange("nobody", "fanout")).publish({})
    site.send("early", exchange=kombu.Exchange("undeclared", "fanout"), routing_key="any")
    assert site.state.sql("SELECT queue FROM core.inbox") == [("indexer",)]


def test_fanout_reaches_a_connected_consumer_once_whether_or_not_the_sender_knows_its_queue(site):
    queue = kombu.Queue("cache", kombu.Exchange("changes", "fanout"))
    received = []
    with site.app.connection() as reading, site.app.connection() as writing, site.app.connection() as other:
        consumer = reading.Consumer([queue], callbacks=[lambda body, _: received.append(body)], no_ack=True)
        with consumer:
            writing.Producer(exchange=queue.exchange).publish("known", declare=[queue])
            other.Producer(exchange=queue.exchange).publish("unknown")
            while len(set(received)) < 2:
                reading.drain_events(timeout=60)
    assert sorted(received) == ["known", "unknown"]


def test_declaration_counts_the_queue_only_when_that_is_read(site, monkeypatch):
    points = []
    monkeypatch.setattr(failpoints, "watcher", lambda point, _: points.append(point))
    for _ in range(3):
        site.send("early")
    with site.app.connection() as connection:
        queue = kombu.Queue("jobs")(connection)
        queue.declare()
        assert "before measure_queue" not in points
        name, messages, consumers = answer = queue.queue_declare()
        assert (name, messages, consumers) == answer == ("jobs", 3, 0)
        assert (answer.message_count, answer[1], answer[-2]) == (3, 3, 3)
    assert points.count("before measure_queue") == 1


def test_jobs_and_plain_tasks_take_turns_in_a_backlog(site):
    @site.harness.job(name="credit", shared=False)
    def credit(): ...

    for _ in range(30):
        site.send("early")
    for _ in range(30):
        credit.delay()
    site.start(concurrency=1, worker_prefetch_multiplier=2)
    site.drain()
    first = [task for (task,) in site.state.sql("SELECT task FROM ledger ORDER BY id LIMIT 30")]
    assert 5 <= first.count("early") <= 25
