"""A few elected workers run the sidecars, and the others use one connection and keep theirs asleep."""

import os
import re
import signal
import threading
import time

import psutil
import pytest
from celery import Celery
from sqlalchemy import text

from harness import Harness
from harness.db.database import Database
from harness.db.pooling.shared_connection import SharedConnection
from tests.ops.metrics.scraping import WorkerPort
from tests.rigs.servers import Databases
from tests.rigs.workers import Worker, until
from tests.worker.sidecars.election import Fleet, is_fresh, roles


@pytest.fixture
def fleet(redis_url, database, tmp_path):
    with Fleet(redis_url, database, tmp_path) as made:
        yield made


@pytest.mark.slow
@pytest.mark.parametrize(("adapter", "pool"), [("psycopg2", "prefork"), ("django", "prefork"), ("psycopg2", "threads")])
def test_worker_that_is_not_elected_adds_one_connection_and_two_sleeping_processes(fleet, adapter, pool):
    idle = {"harness_elected": 1, "adapter": adapter}
    elected = fleet.start("elected", options=["-Q", "unused"], **idle)
    other = fleet.start("other", concurrency=2, options=["-P", pool], harness_metrics_port=0, **idle)
    fleet.state.sql("""
        CREATE TABLE backends AS SELECT 0 AS pid WHERE false;
        CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            IF current_setting('application_name') = 'other' THEN
                INSERT INTO backends VALUES (pg_backend_pid());
            END IF;
            RETURN NULL;
        END $$;
        CREATE TRIGGER note AFTER INSERT OR UPDATE ON core.processed_jobs FOR EACH ROW
        WHEN (NEW.job_id NOT LIKE 'plain%') EXECUTE FUNCTION note()""")
    for number in range(5):
        for task in ("retried", "plain", "stepwise", "locked"):
            fleet.client.send_task(task, task_id=f"{task} {number}")
    until(lambda: len(fleet.state.sql("SELECT FROM ledger")) == 15 and len(fleet.state.letters()) == 10, 90)
    until(lambda: WorkerPort(other).get("/ready")[0] == 200, 90)

    assert (roles(elected), roles(other)) == ({"relay", "watch"}, set())
    assert len(other.children()) == (2 if pool == "prefork" else 0) + 2
    assert len(fleet.state.sql("SELECT DISTINCT pid FROM backends")) <= 2, "outcomes use the application's connections"
    until(lambda: fleet.connections("other") <= 2 + 1, 30, "the pool closes its own connections")
    until(lambda: fleet.connections("elected") <= 1 + 4, 30, "the relay and the watch have two connections each")


@pytest.mark.slow
def test_idle_worker_makes_fewer_than_two_round_trips_a_second(servers, redis_url, tmp_path, request):
    postgres = servers.own_postgres(log_statement="all", log_line_prefix="%a|")
    request.addfinalizer(lambda: servers.discard(postgres))

    def round_trips():
        statement = r"^other\|LOG:  statement: (.*(?:\n\t.*)*)"
        return re.findall(statement, postgres.log.read_text(errors="replace"), re.M)

    with Fleet(redis_url, Databases(postgres.url).make(), tmp_path) as fleet:
        fleet.start("elected", options=["-Q", "unused"], harness_elected=1, harness_relay_poll=5)
        until(lambda: fleet.state.sql("SELECT FROM core.presence WHERE role = 'relay'"))
        other = fleet.start("other", harness_elected=1, harness_metrics_port=0)
        fleet.client.send_task("plain", task_id="tracked")
        until(lambda: fleet.state.letter("tracked") and WorkerPort(other).get("/ready")[0] == 200, 90)
        # The worker is idle only once it has also stored the task's counts, which follow the dead letter.
        until(lambda: fleet.state.sql("SELECT FROM core.task_counts WHERE task = 'plain'"), 90)
        began, before = time.monotonic(), len(round_trips())
        # Thirty polls cover the longest period of any other query. A busy machine only lowers the rate.
        until(lambda: sum("json_agg" in each for each in round_trips()[before:]) >= 30, 180)
        assert len(round_trips()) - before <= 2 * (time.monotonic() - began)


@pytest.mark.slow
@pytest.mark.parametrize("through", ["direct", "pgbouncer"])
def test_sleeping_sidecars_take_over_from_a_killed_worker(fleet, request, through):
    url = request.getfixturevalue("pgbouncer").url if through == "pgbouncer" else None
    first = fleet.start("first", url=url, options=["-Q", "unused"], harness_elected=1)
    second = fleet.start("second", url=url, harness_elected=1)
    assert roles(second) == set()
    forked_at_startup = second.children()
    first.kill()
    fleet.relay_a_retry("order")
    until(lambda: roles(second) == {"relay", "watch"})
    sidecars = [second.find_sidecar(role) for role in roles(second)]
    assert {each.pid for each in sidecars} <= set(forked_at_startup)
    os.kill(second.process.pid, signal.SIGKILL)
    until(lambda: not any(each.is_running() and each.status() != psutil.STATUS_ZOMBIE for each in sidecars), 60)


@pytest.mark.slow
def test_replacement_of_a_killed_or_stopped_worker_is_elected_as_it_starts(fleet):
    fleet.start("killed", harness_elected=1).kill()
    until(lambda: not fleet.connections("killed"))
    stopped = fleet.start("stopped", harness_elected=1)
    assert not is_fresh(stopped, "relay")
    stopped.stop()
    assert fleet.state.sql("SELECT FROM core.workers WHERE service = 'tests/elected'") == []


@pytest.mark.slow
def test_worker_that_was_frozen_gives_up_its_sidecars(fleet):
    settings = {"harness_elected": 1, "harness_watch": "off"}
    frozen, other = fleet.start("frozen", **settings), fleet.start("other", **settings)
    os.kill(frozen.process.pid, signal.SIGSTOP)
    until(lambda: roles(other), 60)
    os.kill(frozen.process.pid, signal.SIGCONT)
    until(lambda: len(frozen.children()) == 1, 60, "only its pool process remains")


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["crashing_relay", "relay_without_broker", "hanging_relay"])
def test_worker_whose_relay_is_failing_is_replaced(fleet, fault):
    settings = {"harness_elected": 1, "harness_watch": "off"}
    failing = fleet.start("failing", variations=fault, options=["-Q", "unused"], **settings)
    if fault == "hanging_relay":
        until(lambda: fleet.state.sql("SELECT FROM core.presence WHERE role = 'relay'"))
        failing.find_sidecar("relay").suspend()
    healthy = fleet.start("healthy", **settings)
    fleet.relay_a_retry("order")
    assert until(lambda: roles(healthy)) == {"relay"}
    failing.wait_for_log("The relay of this worker is failing")


@pytest.mark.slow
@pytest.mark.parametrize("variation", ["late_tasks", "late_subscriber"])
def test_app_that_a_fresh_process_cannot_reproduce_is_forked(fleet, variation):
    worker = fleet.start("worker", variations=variation, harness_watch="off")
    worker.find_sidecar("relay").kill()
    fleet.relay_a_retry("order")
    if variation == "late_tasks":
        worker.wait_for_log("does not give the worker's tasks")
    assert not is_fresh(worker, "relay")


def test_fresh_process_does_not_start_the_threads_of_a_worker(fleet):
    worker = fleet.start("worker", variations="worker_thread", harness_watch="off")
    worker.find_sidecar("relay").kill()
    fleet.relay_a_retry("order")
    assert is_fresh(worker, "relay")
    assert worker.text().count("scheduler started") == 1


@pytest.mark.slow
def test_app_whose_import_starts_a_thread_is_forked(fleet):
    worker = fleet.start("worker", variations="thread", harness_watch="off")
    worker.find_sidecar("relay").kill()
    fleet.relay_a_retry("order")
    worker.wait_for_log("starts the thread scheduler")
    assert not is_fresh(worker, "relay")


def test_every_process_logs_despite_disable_existing_loggers(fleet):
    fleet.worker_class = Worker  # the order of imports decides which loggers exist, so nothing may be preloaded
    worker = fleet.start("worker", variations="logging", harness_watch="off")
    worker.wait_for_log("elected to run the relay")
    worker.find_sidecar("relay").kill()
    fleet.relay_a_retry("order")
    assert is_fresh(worker, "relay")
    fleet.client.send_task("plain", task_id="tracked")
    for line in ("Task plain[tracked] received", "dead job_id=tracked", "completed job_id=order", "] relayed "):
        worker.wait_for_log(line)


def test_replay_gate_keeps_what_a_startup_receiver_has_set_up(fleet):
    worker = fleet.start("worker", variations="late_client", harness_replay_every=1)
    for role in ("relay", "watch"):
        worker.find_sidecar(role).kill()
    fleet.client.send_task("report", task_id="weekly")
    until(lambda: any(row.replays for row in fleet.state.letters()), 90, "can_replay succeeds")
    assert until(lambda: is_fresh(worker, "relay"))


@pytest.mark.slow
def test_worker_with_other_jobs_runs_a_watch_for_them(fleet):
    settings = {"harness_elected": 1, "harness_replay_every": 1}
    fleet.start("general", options=["-Q", "unused"], **settings)
    reports = fleet.start("reports", variations="reports", **settings)
    assert roles(reports) == {"watch"}
    fleet.client.send_task("report", task_id="weekly")
    until(lambda: any(row.replays for row in fleet.state.letters()), 90, "can_replay is asked")


@pytest.mark.slow
def test_relay_applies_the_limit_of_a_job_that_only_another_worker_imports(fleet, request):
    fleet.start("reports", variations="reports", options=["-Q", "unused"], harness_relay="off", harness_watch="off")
    producer = Harness(Celery("tests", broker="memory://", set_as_current=False), database_url=fleet.database)
    request.addfinalizer(producer.close)

    def stub() -> None: ...

    jobs = {name: producer.job(name=name, shared=False)(stub) for name in ("capped", "retried")}
    with producer.database.engine.begin() as connection:
        for task in ("capped", "capped", "capped", "retried"):
            producer.enqueue(connection, jobs[task])
    fleet.start("general", options=["-Q", "unused"], harness_watch="off")

    def published():
        return [row.task for row in fleet.state.sql("SELECT task FROM core.inbox WHERE dispatches > 0 ORDER BY task")]

    until(lambda: {"capped", "retried"} <= set(published()))
    assert published() == ["capped", "retried"]


@pytest.mark.slow
def test_every_worker_runs_sidecars_without_an_election(fleet):
    workers = [fleet.start(name, harness_elected=None, harness_watch="off") for name in "abc"]
    assert [roles(worker) for worker in workers] == [{"relay"}] * 3


@pytest.mark.slow
def test_urgent_turn_does_not_wait_for_a_blocked_query(database, state, request):
    shared = SharedConnection(Database(database))
    request.addfinalizer(shared.database.dispose)

    def write():
        with shared.acquire() as own, own.begin() as session:
            session.execute(text("INSERT INTO ledger DEFAULT VALUES"))

    blocked = threading.Thread(target=write)
    with state.block_handlers():
        blocked.start()
        until(lambda: state.sql("SELECT FROM pg_locks WHERE relation = 'ledger'::regclass AND NOT granted"))
        with shared.acquire(urgent=True) as own, own.begin() as session:
            assert session.scalar(text("SELECT count(*) FROM ledger")) == 0
    blocked.join()
    assert shared.database.engine.pool.checkedin() == 1
