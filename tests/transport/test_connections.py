"""Acknowledgements in doubt, probes, prefetching, and the connections that senders and duplicates use."""

import os
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import psycopg2
import pytest
from sqlalchemy import event

from harness.db.pooling import idle
from tests.ops.metrics.scraping import WorkerPort
from tests.rigs.forked import celery
from tests.rigs.silent_proxy import SilentProxy
from tests.rigs.workers import ROOT, until
from tests.transport.site import Site


@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_acknowledgement_that_a_restart_leaves_in_doubt_becomes_a_dead_letter(
    own_postgres, own_database, tmp_path, pool
):
    with closing(SilentProxy(own_database)) as proxy, closing(Site(own_database, tmp_path)) as site:
        site.through = proxy.url
        worker = site.start("-P", pool, harness_run_lease=6.0)
        acknowledging = set()

        def stop_at_commit(link, data):
            if link in acknowledging:
                link.shut()
                os.killpg(worker.process.pid, signal.SIGSTOP)
                proxy.on_request = lambda link, data: None
            elif b"delete_messages(" in data:
                acknowledging.add(link)
            return True

        proxy.on_request = stop_at_commit
        sent = site.send("early", "note")
        site.drain()
        own_postgres.stop()
        own_postgres.start()
        proxy.aim(own_postgres.url)
        os.killpg(worker.process.pid, signal.SIGCONT)
        worker.wait_for_log(f"[{sent}] was not started")
        letter = site.state.letter(sent)
        assert (letter.reason, letter.task, site.notes(sent)) == ("outcome_unknown", "early", [])

        replay = celery(
            ["-A", worker.app, "harness", "dead-letters", "replay", str(letter.id), "--no-effect", "--note", "checked"],
            worker.environment,
            ROOT,
        )
        assert replay.returncode == 0, replay.stdout + replay.stderr
        assert site.wait(sent) == ["note"]


def test_worker_whose_feed_has_stopped_answers_ping_but_is_not_ready(site):
    port = WorkerPort(site.start(harness_metrics_port=0, harness_run_lease=3.0))
    until(lambda: port.get("/ready")[0] == 200, 60)
    site.state.sql("ALTER TABLE core.feeds ADD CONSTRAINT broken CHECK (false) NOT VALID")
    until(lambda: "no messages fetched" in port.get("/ready")[1], 60)
    assert port.get("/ready")[0] == 503
    assert until(lambda: site.app.control.ping(timeout=10, limit=1))
    site.state.sql("ALTER TABLE core.feeds DROP CONSTRAINT broken")
    until(lambda: port.get("/ready")[0] == 200, 60)


def test_worker_that_stood_still_past_its_lease_names_the_fix(site):
    worker = site.start("-P", "threads", harness_run_lease=2.0)
    site.wait(site.send("holds_gil", 3))
    worker.wait_for_log("Run such tasks on the prefork pool, or raise harness_run_lease.")


@pytest.mark.parametrize(("pool", "task"), [("prefork", "early"), ("threads", "late")])
def test_busy_worker_leaves_tasks_to_an_idle_one_if_prefetch_is_disabled(site, pool, task):
    running = site.send_gated(task)
    waiting = [site.send(task) for _ in range(4)]
    busy = site.start("-P", pool, concurrency=1, worker_prefetch_multiplier=8, worker_disable_prefetch=True)
    site.wait(running)
    other = site.start(concurrency=1, worker_disable_prefetch=True)
    assert [len(site.wait(each)) for each in waiting] == [1] * 4
    other.stop()
    last = site.send(task)
    site.gate.touch()
    site.wait(last)
    assert "Ignoring disable_prefetch" not in busy.text()


def test_threads_that_send_reuse_their_connections_and_close_them_later(site, monkeypatch):
    monkeypatch.setattr(idle, "LINGER", 3.0)
    engine = site.harness.database.engine
    opened = []
    event.listen(engine, "connect", lambda *_: opened.append(1))
    site.send("early", ignore_result=True)
    with ThreadPoolExecutor(8) as threads:
        list(threads.map(lambda _: site.send("early", ignore_result=True), range(200)))
    assert site.count() == 201
    assert len(opened) <= 12
    until(lambda: engine.pool.checkedin() == 1, 60)


def test_duplicates_that_wait_at_their_fences_leave_the_shared_connections_free(site):
    site.start("-P", "threads", concurrency=10, harness_fence_wait=600.0)
    waiting = (
        "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'transactionid'"
    )
    with closing(psycopg2.connect(site.url.replace("+psycopg2", ""))) as running:
        for number in range(5):
            fence = "INSERT INTO core.processed_jobs (job_id, consumer, state) VALUES (%s, 'tests/credit', 'done')"
            running.cursor().execute(fence, [f"job-{number}"])
            site.send("credit", task_id=f"job-{number}")
        until(lambda: site.state.sql(waiting) == [(5,)], 60)
        assert site.wait(site.send("retries"), 3) == ["0", "1", "2"]


def test_gevent_worker_stops_cleanly(site):
    worker = site.start("-P", "gevent", queues="other")
    site.wait(site.send("early", queue="other"))
    worker.terminate()
    assert worker.process.wait(60) == 0
    assert "Traceback" not in worker.text()
