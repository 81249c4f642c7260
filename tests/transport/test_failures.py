"""Kills, freezes, outages, poolers and a change of broker lose no job and no `acks_late` task."""

import os
import signal
from contextlib import closing

import psycopg2
import pytest
from kombu.exceptions import OperationalError

from tests.rigs.forked import celery
from tests.rigs.gate import Gate
from tests.rigs.proxy import Proxy
from tests.rigs.workers import ROOT, until
from tests.transport.site import Site

#: Seconds after which a silent worker's rows return.
QUICK = {"harness_run_lease": 3.0, "harness_lease": 300.0}


def test_killed_workers_rows_return_but_an_early_acknowledgement_stands(site):
    first = site.start(concurrency=3, **QUICK)
    early, late = site.send_gated("early"), site.send_gated("late")
    site.wait(early)
    site.wait(late)
    with site.state.block_handlers():
        job = site.send("credit")
        until(lambda: site.count("task = 'credit' AND dispatches = 1"))
        first.kill()
    site.gate.touch()
    site.start(**QUICK)
    site.drain()
    assert [len(site.notes(each)) for each in (early, late, job)] == [1, 2, 1]


def test_task_that_outlasts_its_lease_is_not_redelivered(site):
    site.start(harness_lease=2.0, harness_lease_longest=2.0)
    sent = site.send_gated("late")
    site.wait(sent)
    until(lambda: site.count("leased_until > created_at + interval '6 s'"), 60)
    site.gate.touch()
    site.drain()
    assert len(site.notes(sent)) == 1


@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_thawed_worker_does_not_start_a_task_that_another_has_run(site, pool):
    frozen = site.start("-P", pool, concurrency=1, worker_prefetch_multiplier=2, **QUICK)
    site.wait(site.send_gated("early"))
    prefetched = site.send("early")
    frozen.wait_for_log(f"[{prefetched}] received")
    os.killpg(frozen.process.pid, signal.SIGSTOP)
    site.start(**QUICK)
    site.wait(prefetched)
    site.gate.touch()
    os.killpg(frozen.process.pid, signal.SIGCONT)
    frozen.wait_for_log(f"[{prefetched}] was not started")
    assert len(site.notes(prefetched)) == 1


def test_worker_that_freezes_inside_a_transaction_loses_its_rows(database, tmp_path):
    with closing(Proxy(database)) as proxy, closing(Site(database, tmp_path)) as site:
        site.through = proxy.url
        frozen = site.start(harness_run_lease=3.0, harness_lease=3.0)
        site.wait(sent := site.send_gated("late"))
        proxy.hold("(id, job_id) NOT IN")  # its renewal has locked the row
        until(lambda: proxy.holds)
        os.killpg(frozen.process.pid, signal.SIGSTOP)
        proxy.release()
        site.through = database
        site.start(**QUICK)
        site.wait(sent, 2)
        frozen.kill()


def test_stopping_worker_returns_its_prefetched_rows_while_a_task_still_runs(site):
    worker = site.start(concurrency=1, worker_prefetch_multiplier=4, harness_lease=300.0)
    site.wait(running := site.send_gated("late"))
    for task in ("early", "late", "credit"):
        site.send(task)
    until(lambda: site.count("dispatches = 1") == 4)
    worker.terminate()
    until(lambda: site.count("dispatches = 0 AND deliveries = 0 AND leased_until IS NULL") == 3)
    assert worker.alive
    site.gate.touch()
    until(lambda: not worker.alive, 60)
    assert (site.count(), len(site.notes(running))) == (3, 1)


def test_outage_neither_blocks_the_event_loop_nor_repeats_a_task(database, tmp_path):
    gate = Gate(database)
    gate.open()
    with closing(Site(database, tmp_path)) as site:
        site.through = gate.url
        worker = site.start(worker_prefetch_multiplier=2, **QUICK)
        late, early = site.send_gated("late"), site.send_gated("early")
        prefetched = site.send("early")
        worker.wait_for_log(f"[{prefetched}] received")
        site.wait(late)
        site.wait(early)
        gate.shut()
        worker.wait_for_log("Could not reach the queues")
        site.gate.touch()
        worker.wait_for_log(f"[{late}] succeeded")
        sent_meanwhile = site.send("credit")
        assert site.notes(prefetched) == []
        gate.open()
        site.drain()
        assert [len(site.wait(each)) for each in (late, early, prefetched, sent_meanwhile)] == [1] * 4
        assert until(lambda: site.app.control.ping(timeout=10, limit=1))
    gate.shut()


@pytest.mark.parametrize("driver", ["psycopg2", "psycopg"])
def test_sender_gives_up_on_a_server_that_does_not_answer(database, tmp_path, driver):
    through = f"postgresql+{driver}://{database.partition('://')[2]}"
    with closing(Site(database, tmp_path, through)) as site:
        site.send("early", ignore_result=True)
        site.app.conf.broker_transport_options = {"socket_timeout": 0.1}
        with closing(psycopg2.connect(database.replace("+psycopg2", ""))) as blocker:
            blocker.cursor().execute("LOCK core.inbox, core.broadcasts")
            with pytest.raises(OperationalError):
                site.send("early", retry=False, ignore_result=True)
            with pytest.raises(OperationalError):
                site.app.control.revoke("any")
        assert site.count() == 1


def test_sender_replaces_a_connection_that_has_gone_silent(database, tmp_path):
    with closing(Proxy(database)) as proxy, closing(Site(database, tmp_path, proxy.url)) as site:
        site.send("early", ignore_result=True)
        assert proxy.go_silent() == 1
        site.send("late", ignore_result=True)
        assert site.count("task = 'late'") == 1


def test_task_runs_once_if_its_acknowledgement_commits_without_a_reply(database, tmp_path):
    with closing(Proxy(database)) as proxy, closing(Site(database, tmp_path)) as site:
        site.through = proxy.url
        site.start()
        cut = proxy.cut("delete_messages(", forward=True)
        sent = site.send("early")
        assert len(site.wait(sent)) == 1
        assert cut.done.is_set()


def test_tracked_task_runs_once_if_its_acknowledgement_commits_without_a_reply(database, tmp_path):
    with closing(Proxy(database)) as proxy, closing(Site(database, tmp_path)) as site:
        site.through = proxy.url
        site.start(concurrency=1, harness_track=["*"])
        site.wait(site.send_gated("early"))
        sent = site.send("early")
        cut = proxy.cut("start_messages(", forward=True)
        site.gate.touch()
        assert len(site.wait(sent)) == 1
        assert cut.done.is_set()
        until(lambda: not site.state.sql("SELECT FROM core.tracked_runs"), 60)
        assert not site.state.letters()


def test_acknowledgement_spares_another_row_with_the_same_id(site):
    site.start(concurrency=1)
    site.wait(first := site.send_gated("late"))
    site.state.sql("UPDATE core.inbox SET job_id = 'reissued after a failover'")
    site.gate.touch()
    site.workers[0].wait_for_log(f"[{first}] succeeded")
    site.wait(site.send("early"))
    assert site.count() == 1


@pytest.mark.parametrize("disconnects", [True, False], ids=["disconnected", "unnoticed"])
def test_rows_whose_deletion_a_failover_has_undone_run_again(site, disconnects):
    site.start(harness_lease=3000.0)
    with site.state.block_handlers():
        sent = [site.send("late"), site.send("late")]
        until(lambda: site.count("dispatches = 1") == 2)
        site.state.sql("CREATE TABLE standby AS TABLE core.inbox")
    site.drain()
    site.state.sql("INSERT INTO core.inbox OVERRIDING SYSTEM VALUE TABLE standby")
    if disconnects:
        others = "datname = current_database() AND pid <> pg_backend_pid()"
        site.state.sql(f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE {others}")
    until(lambda: [len(site.notes(each)) for each in sent] == [2, 2], 40)


@pytest.mark.pgbouncer
def test_everything_works_through_one_pooled_connection(servers, database, tmp_path):
    pooler = servers.own_pgbouncer(database, size=1)
    with closing(Site(database, tmp_path, through=pooler.url)) as site:
        site.start(concurrency=3)
        sent = [site.send(task) for task in ("early", "late", "credit") for _ in range(5)]
        site.drain()
        assert [len(site.wait(each)) for each in sent] == [1] * 15
        assert until(lambda: site.app.control.ping(timeout=10, limit=1))
    servers.discard(pooler)


@pytest.mark.pgbouncer
@pytest.mark.parametrize("adapter", ["django", "sessions"])
def test_send_beside_a_transaction_fails_with_the_fix_if_the_pooler_is_full(servers, database, state, adapter):
    pooler = servers.own_pgbouncer(database, size=1)
    environment = os.environ | {"BROKER_URL": "harness://", "HARNESS_DATABASE_URL": pooler.url, "TEST_ADAPTER": adapter}
    done = celery(["tests/transport/sender.py"], environment, ROOT, timeout=60)
    servers.discard(pooler)
    lines = done.stdout.splitlines()
    assert ["harness.sending()" in line for line in lines] == [True, False] * 2, done.stderr
    assert (lines[1::2], len(state.sql("SELECT FROM core.inbox"))) == (["sent"] * 2, 2)


def test_moving_to_a_broker_and_back_loses_nothing(site, broker_url):
    killed = site.start(concurrency=1, worker_prefetch_multiplier=2, **QUICK)
    site.wait(interrupted := site.send_gated("late"))
    waiting = [site.send(task) for task in ("early", "late", "credit")]
    killed.kill()
    site.gate.touch()
    on_broker = site.start(broker=broker_url, **QUICK)
    site.drain()
    assert [len(site.wait(each)) for each in waiting] == [1, 1, 1]
    site.wait(interrupted, 2)

    # Back again: the last worker on the broker only empties it.
    on_broker.stop()
    producer = site.connect(broker_url).app
    left = [producer.send_task(task).id for task in ("early", "credit")] + [producer.send_task("fails_until", [2]).id]
    site.start(broker=broker_url, harness_relay="off")
    site.start()
    assert [len(site.wait(each)) for each in (*left, site.send("early"))] == [1] * 4
    site.drain()
