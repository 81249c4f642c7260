"""An application changes only its URL: tasks, routes, canvases and Celery's tools work as on a broker."""

import subprocess
import sys
import threading
from datetime import UTC, datetime, timedelta

import pytest
from celery import chord
from kombu.exceptions import OperationalError
from kombu.pidbox import Mailbox
from sqlalchemy.orm import Session

from harness import NoRoute
from harness.worker.reporting.queues import measure_queues
from tests.rigs.workers import ROOT, until
from tests.transport.queues import SERIALIZERS
from tests.transport.site import URL, Site, open_site


@pytest.fixture(scope="module")
def running(servers, tmp_path_factory):
    with open_site(servers, tmp_path_factory.mktemp("running")) as site:
        site.start(queues="jobs,created,everything,everyone", harness_track=["needs_file"])
        yield site


@pytest.mark.parametrize("pool", ["prefork", "threads", "solo", "gevent"])
def test_every_pool_runs_each_kind_of_task_once_and_answers_a_ping(site, pool):
    sent = [site.send(task, queue="other") for task in ("early", "late", "commits") for _ in range(10)]
    site.start("-P", pool, queues="other")  # gevent refuses a queue with atomic jobs
    site.drain()
    assert [len(site.wait(each)) for each in sent] == [1] * 30
    assert site.wait(site.send("own_rows", queue="other")) == ["0"]  # its early acknowledgement was committed first
    assert until(lambda: site.app.control.ping(timeout=10, limit=1))


def test_worker_runs_no_relay_process(running):
    assert "elected to run the relay" not in running.workers[0].text()
    until(lambda: running.state.sql("SELECT FROM core.presence WHERE role = 'relay'"))


def test_worker_leaves_other_queues_alone(running):
    elsewhere, here = running.send("early", queue="other"), running.send("early")
    running.wait(here)
    assert (running.notes(elsewhere), running.count("queue = 'other' AND dispatches = 0")) == ([], 1)


@pytest.mark.parametrize("serializer", SERIALIZERS)
@pytest.mark.parametrize("compression", [None, "zlib"])
def test_serializers_and_compression(running, serializer, compression):
    assert running.wait(running.send("early", "süß", serializer=serializer, compression=compression)) == ["süß"]


def test_topic_exchange_gives_each_bound_queue_a_copy(running):
    sent = running.send("where", exchange="orders", routing_key="order.created")
    assert running.wait(sent, 2) == ["order.created"] * 2


def test_transactional_send_passes_through_its_exchange(running):
    with Session(running.harness.database.engine) as session, session.begin(), running.harness.sending(session):
        sent = running.send("where", exchange="orders", routing_key="order.created")
    assert running.wait(sent, 2) == ["order.created"] * 2


def test_another_service_sends_plain_tasks_and_jobs_to_the_queue(running):
    web = running.connect("harness://", service="web")

    @web.job(name="credit", shared=False)
    def credit(): ...

    sent = [web.app.send_task("early").id, credit.delay().id]
    assert [len(running.wait(each)) for each in sent] == [1, 1]
    [(consumer,)] = running.state.sql("SELECT consumer FROM core.processed_jobs WHERE job_id = :id", id=sent[1])
    assert consumer == "tests/credit"


@pytest.mark.slow
def test_service_with_its_own_workers_keeps_a_queue_of_the_same_name(site):
    site.start(service="billing").stop()
    theirs = site.connect("harness://", service="billing").app.send_task("early").id
    site.start()
    site.wait(site.send("early"))
    assert (site.notes(theirs), site.count("dispatches = 0")) == ([], 1)


def test_unroutable_message_raises(running):
    with pytest.raises(NoRoute):
        running.send("where", exchange="orders", routing_key="invoice.created")


def test_broadcast_queue_reaches_a_connected_worker(running):
    assert running.wait(running.send("early", "all", queue="everyone")) == ["all"]


def test_distant_eta_waits_in_the_inbox(running):
    running.send("late", "tomorrow", eta=datetime.now(UTC) + timedelta(days=1))
    running.wait(running.send("early", countdown=0.2))
    assert running.count("available_at > now() + interval '23 h' AND dispatches = 0") == 1


def test_expired_task_is_dropped_and_expired_job_is_a_dead_letter(running):
    past = datetime.now(UTC) - timedelta(seconds=5)
    plain, job = running.send("early", expires=past), running.send("credit", expires=past)
    assert until(lambda: running.state.letter(job), 60).reason == "expired"
    assert running.notes(plain) == []


def test_plain_task_and_job_retry(running):
    assert running.wait(running.send("retries"), 3) == ["0", "1", "2"]
    assert len(running.wait(running.send("fails_until", 3))) == 1


def test_duplicate_job_runs_once(running):
    for _ in range(3):
        running.send("credit", task_id="twice")
    running.wait("twice")
    until(lambda: not running.count("task = 'credit'"))
    assert len(running.notes("twice")) == 1


def test_chain_and_chord_with_the_database_backend(running):
    def add(*numbers):
        return running.app.signature("add", numbers, ignore_result=False)

    assert (add(1, 2) | add(3)).delay().get(timeout=90, interval=0.05) == 6
    assert chord([add(1), add(2), add(3)], add(), app=running.app).delay().get(timeout=90, interval=0.05) == 6


def test_send_survives_the_rollback_of_its_job(running):
    running.send("sends_then_fails", "notice")
    until(lambda: running.state.sql("SELECT FROM ledger WHERE note = 'notice'"), 60)


def test_tracked_task_is_replayed(running, tmp_path):
    sent = running.send("needs_file", str(tmp_path / "file"))
    letter = until(lambda: running.state.letter(sent), 60)
    (tmp_path / "file").write_text("found")
    running.app.send_task("harness.replay", kwargs={"letter_ids": [letter.id], "actor": "tests"})
    assert running.wait(sent) == ["found"]
    until(lambda: not running.state.letter(sent))


def test_inspect_and_revoke(running):
    name = next(iter(until(lambda: running.app.control.inspect(timeout=10, limit=1).stats())))
    assert running.app.control.revoke("unwanted", reply=True, destination=[name], timeout=30)
    running.send("early", task_id="unwanted")
    running.workers[0].wait_for_log("Discarding revoked task: early[unwanted]")
    assert running.notes("unwanted") == []


@pytest.mark.parametrize("durable", [False, True], ids=["default", "durable"])
def test_reply_that_arrives_before_its_caller_listens_is_received(running, monkeypatch, durable):
    def collect_late(mailbox, ticket, *args, **options):
        query = "SELECT FROM core.broadcasts WHERE exchange LIKE 'reply.%' AND strpos(payload, :ticket) > 0"
        until(lambda: running.state.sql(query, ticket=ticket))
        return collect(mailbox, ticket, *args, **options)

    collect = Mailbox._collect
    monkeypatch.setattr(Mailbox, "_collect", collect_late)
    monkeypatch.setattr(Mailbox, "oid", "caller")  # it derives from a memory address, which Python often reuses
    app = running.connect(URL).app
    app.conf.update(control_queue_durable=durable, control_queue_exclusive=False)
    for _ in ("declares the reply queue", "may find the declaration cached"):
        assert app.control.ping(timeout=60, limit=1)


def test_monitor_receives_events(running):
    seen, listening = [], threading.Event()
    with running.app.connection() as connection:
        receiver = running.app.events.Receiver(connection, handlers={"task-succeeded": seen.append})
        receiver.on_consume_ready = lambda *_, **__: listening.set()
        thread = threading.Thread(target=receiver.capture, kwargs={"wakeup": False})
        thread.start()
        try:
            assert listening.wait(30)
            sent = running.send("early")
            until(lambda: sent in [event["uuid"] for event in seen], 60)
        finally:
            receiver.should_stop = True
            thread.join()


@pytest.mark.slow
def test_depth_and_purge_cover_what_a_broker_would_hold(site):
    for task in ("early", "credit", "early"):
        site.send(task)
    site.send("early", queue="other")
    site.send("early", countdown=3600)
    assert {each.name: each.depth for each in measure_queues(site.harness, ["jobs", "other"])} == {
        "jobs": 3,
        "other": 1,
    }
    environment = {"BROKER_URL": "harness://", "HARNESS_DATABASE_URL": site.url, "DIRECT_URL": site.url}
    command = [sys.executable, "-m", "celery", "-A", "tests.transport.app", "purge", "-f", "-Q", "jobs"]
    assert "Purged 3 messages" in subprocess.check_output(command, cwd=ROOT, env=environment, text=True)
    assert site.count() == 2


@pytest.mark.slow
@pytest.mark.parametrize(("order", "expected"), [("highest_first", "9753"), ("lowest_first", "3579")])
def test_priorities_order_jobs_and_plain_tasks_together(servers, tmp_path, order, expected):
    with open_site(servers, tmp_path, broker_transport_options={"priority_order": order}) as site:

        @site.harness.job(name="credit", shared=False)
        def credit(points: int): ...

        for priority in (5, 9):
            site.send("late", priority, priority=priority)
        for priority in (7, 3):
            credit.apply_async([priority], priority=priority)
        site.start(concurrency=1)
        site.drain()
        assert "".join(row.note for row in site.state.sql("SELECT note FROM ledger ORDER BY id")) == expected


def test_sender_gets_an_operational_error_in_an_outage(database, tmp_path):
    site = Site(database, tmp_path, through="postgresql://127.0.0.1:1/none")
    with pytest.raises(OperationalError):
        site.send("early", retry=False, ignore_result=True)
    site.close()


@pytest.mark.slow
def test_send_wakes_an_idle_worker_before_its_next_poll(site):
    site.start(harness_relay_poll=600.0)
    for task in ("early", "credit", "late"):
        site.wait(site.send(task))


@pytest.mark.slow
def test_busy_worker_prefetches_what_no_other_can_start(site):
    for _ in range(2):
        site.start(concurrency=1, harness_relay_poll=600.0, worker_prefetch_multiplier=4)
    tasks = [site.send_gated("late") for _ in range(8)]
    until(lambda: site.count("lease_token IS NOT NULL") == 8, 90)
    site.gate.touch()
    assert [site.wait(task) for task in tasks] == [[""]] * 8
