"""A pool process that is spawned, as on macOS, has its worker's harness or runs no job."""

import subprocess
import sys
from urllib.error import HTTPError, URLError
from urllib.request import urlopen

import pytest

from harness.dev.process import free_port
from tests.rigs import forked
from tests.rigs.specification import sender
from tests.rigs.workers import ROOT, Worker, until

__all__ = ["sender"]

slow = pytest.mark.slow


class Shop(Worker):
    app = "tests.worker.spawning.app"


class PlainShop(Worker):
    app = "tests.worker.spawning.plain"


class TwoAppsShop(Worker):
    app = "tests.worker.spawning.two_apps"


class ListeningShop(Worker):
    app = "tests.worker.spawning.listening"


class FactoryShop(Shop):
    """A worker whose app is no module's attribute."""

    def _process(self, arguments):
        code = f"from tests.worker.spawning.factory import create_app; create_app().worker_main({arguments[2:]})"
        with self.log.open("ab") as out:
            options = {"stdout": out, "stderr": out, "start_new_session": True}
            return subprocess.Popen([sys.executable, "-c", code], cwd=ROOT, env=self.environment, **options)


@pytest.fixture
def broker_url(request, servers):
    return getattr(request, "param", None) or request.getfixturevalue("redis_url")


@pytest.fixture
def start(broker_url, database, state, tmp_path):
    state.sql("CREATE SCHEMA shop CREATE TABLE ledger (job_id text, note text)")
    workers = []

    def start(setup, *options, kind=Shop, has_variable=False, **variables):
        environment = {"SETUP": setup, "SPAWN": "spawn", "DATABASE_URL": database, **variables}
        log = tmp_path / f"worker{len(workers)}.log"
        workers.append(
            worker := kind(broker_url, database, log, concurrency=1, options=options, environment=environment)
        )
        if not has_variable:
            del worker.environment["HARNESS_DATABASE_URL"]
        return worker.start()

    yield start
    for worker in workers:
        worker.end()


def read_ledger(state):
    assert state.sql("SELECT FROM public.ledger") == []
    return [tuple(row) for row in state.sql("SELECT job_id, note FROM shop.ledger ORDER BY job_id")]


def fetch(port, path):
    try:
        with urlopen(f"http://127.0.0.1:{port}/{path}", timeout=30) as response:
            return response.status, response.read().decode()
    except HTTPError as error:
        with error:
            return error.code, error.read().decode()
    except URLError:
        return None, ""


@pytest.mark.parametrize(
    ("setup", "broker_url", "options"),
    [
        pytest.param("django", None, {"has_variable": True}, id="django"),
        pytest.param("sessions", "harness://", {"SPAWN": "setting"}, id="readme", marks=slow),
        pytest.param("sessions", None, {"has_variable": True}, id="search path", marks=slow),
        pytest.param("function", None, {"kind": FactoryShop, "SPAWN": "setting"}, id="factory", marks=slow),
        pytest.param("unbound", None, {"BIND_ON": "worker_init worker_process_init"}, id="signals", marks=slow),
    ],
    indirect=["broker_url"],
)
def test_job_writes_once_and_subscribers_hear_of_it(start, sender, state, setup, options):
    worker = start(setup, **options)
    sender.send_task("credit", ["retry"], task_id="retried")
    sender.send_task("credit", ["die"], task_id="dead")
    until(lambda: state.settled("retried") and state.settled("dead"), 90)
    assert read_ledger(state) == [("retried", "spawn")]
    worker.wait_for_log("heard JobCompleted retried")
    assert "lacks the worker's" not in worker.text()


@slow
@pytest.mark.parametrize(
    ("setup", "broker_url", "options", "lost"),
    [
        ("sessions", "harness://", {"kind": FactoryShop}, "sessions="),
        ("sessions", None, {"kind": FactoryShop, "has_variable": True}, "sessions=. "),
        ("lambda", None, {"kind": FactoryShop}, "on_begin="),
        ("django", None, {"kind": FactoryShop, "has_variable": True}, "database connection"),
        ("unbound", None, {"BIND_ON": "worker_init", "has_variable": True}, "engine of sessions="),
    ],
    indirect=["broker_url"],
)
def test_process_without_its_transaction_runs_only_plain_tasks(start, sender, state, setup, options, lost):
    worker = start(setup, HARNESS_METRICS_PORT=str(port := free_port()), **options)
    for _ in range(20):  # more than the worker prefetches
        sender.send_task("credit")
    sender.send_task("plain", ["hello"])
    worker.wait_for_log("plain task says hello")
    until(lambda: len(state.sql("SELECT FROM core.processed_jobs WHERE state = 'waiting'")) == 20, 60)
    assert (read_ledger(state), state.letters(), state.sql("SELECT FROM core.inbox WHERE attempts > 0")) == ([], [], [])
    assert f"runs no job, because it lacks the worker's {lost}" in worker.text()
    assert "app = create_app()" in worker.text()
    status, body = fetch(port, "ready")
    assert (status, "run no job" in body) == (503, True)


@slow
@pytest.mark.parametrize(
    ("origin", "setup", "broker_url"),
    [("module", "sessions", None), ("factory", "function", "harness://")],
    indirect=["broker_url"],
)
def test_tasks_run_if_only_the_worker_can_import_its_entry_point(start, sender, state, origin, setup):
    worker = start(setup, kind=ListeningShop, APP_FROM=origin, APP_PORT=str(free_port()))
    sender.send_task("credit", ["retry"], task_id="retried")
    sender.send_task("plain", ["hello"])
    worker.wait_for_log("plain task says hello")
    until(lambda: state.settled("retried"), 90)
    assert read_ledger(state) == [("retried", "spawn")]
    assert worker.text().count("goes on without tests.worker.spawning.listening") == 1


@slow
def test_refused_job_runs_once_the_advice_is_followed(start, sender, state):
    worker = start("sessions", kind=FactoryShop)
    sender.send_task("credit", task_id="order-1")
    until(lambda: state.inbox("order-1"), 90)
    worker.stop()
    start("sessions")
    state.sql("UPDATE core.inbox SET available_at = now()")
    until(lambda: state.settled("order-1"), 90)
    assert read_ledger(state) == [("order-1", "spawn")]


@slow
def test_backlog_runs_in_bundles_that_count_towards_recycling(start, sender, state):
    ids = [f"order-{number:03}" for number in range(250)]
    for job_id in ids:
        sender.send_task("shares", task_id=job_id)
    worker = start("sessions", "--max-tasks-per-child=100", "--include=tests.rigs.apps.patient_bundles")
    until(lambda: worker.text().count("] completed job_id") == len(ids), 180)
    assert read_ledger(state) == [(job_id, "spawn") for job_id in ids]
    assert [worker.text().count(f"Worker-{number}] completed") for number in (1, 2, 3)] == [100, 100, 50]
    assert len(state.sql("SELECT DISTINCT xmin::text FROM shop.ledger")) < len(ids)


@slow
def test_swallowed_error_of_a_tracked_task_is_recorded(start, sender, state):
    start("sessions")
    sender.send_task("swallows", task_id="payment")
    letter = until(lambda: state.letter("payment"), 90)
    assert "the bank is down" in letter.failures[-1]["message"]


@slow
def test_events_of_a_pool_process_reach_the_metrics(start, sender, state):
    start("sessions", HARNESS_METRICS_PORT=str(port := free_port()))
    sender.send_task("credit", ["die"], task_id="dead")
    sender.send_task("harness.discard", [until(lambda: state.letter("dead"), 90).id, "a test order"])
    until(lambda: 'harness_discarded_dead_letters_total{service="shop"} 1' in fetch(port, "metrics")[1], 60)


@slow
def test_time_limit_ends_the_statement(start, sender, state):
    start("sessions")
    sender.send_task("credit", ["hang"], task_id="slow", time_limit=3)
    row = until(lambda: state.inbox("slow"), 90)
    assert row.failures[-1]["kind"] == "timed_out"
    sleeping = "SELECT FROM pg_stat_activity WHERE wait_event = 'PgSleep' AND datname = current_database()"
    assert (state.sql(sleeping), read_ledger(state)) == ([], [])


@slow
def test_stack_of_a_task_can_be_read(start, sender):
    worker = start("sessions")
    sender.send_task("sleeps", task_id="asleep")
    worker.wait_for_log("falling asleep")
    command = ["-A", worker.app, "harness", "job", "asleep", "--stack"]
    until(lambda: "in sleeps" in forked.celery(command, worker.environment, ROOT).stdout, 60)


@slow
@pytest.mark.parametrize("broker_url", ["harness://"], indirect=True)
def test_embedded_beat_has_the_harness(start, state, tmp_path):
    start("sessions", "--beat", f"--schedule={tmp_path / 'schedule'}")
    assert until(lambda: read_ledger(state), 90)[0][1] == "spawn"


@slow
def test_disabled_worker_runs_plain_tasks(start, sender):
    worker = start("sessions", HARNESS_ENABLED="false")
    sender.send_task("plain", ["hello"])
    worker.wait_for_log("plain task says hello")


@slow
def test_sidecars_start_as_new_interpreters_on_macos(start, sender, state):
    worker = start("sessions", AS_ON_MACOS="1")
    sender.send_task("credit", ["retry"], task_id="retried")
    until(lambda: state.fence("retried") == "done", 120)
    for role in ("relay", "watch"):
        assert worker.find_sidecar(role).cmdline()[-2:] == ["harness.worker.sidecars.spawn", role]


@slow
def test_job_does_not_get_the_django_connection_of_a_plain_task(start, sender, state):
    start("django", DJANGO_SETTINGS_MODULE="django.conf.global_settings")  # with it, Celery closes the connections
    sender.send_task("leaves_schema")
    until(lambda: state.fence("next") == "done", 90)
    assert read_ledger(state) == [("next", "spawn")]


@slow
def test_task_retries_and_sends_through_a_copy_of_the_app(start, sender, state):
    start("function", kind=FactoryShop)
    sender.send_task("retries")
    until(lambda: state.fence("next") == "done" or state.letters(), 90)
    assert read_ledger(state) == [("next", "spawn")]


@slow
def test_task_that_defines_the_first_job_keeps_its_transaction(start, sender, state):
    start("django", kind=PlainShop, DJANGO_SETTINGS_MODULE="django.conf.global_settings")
    sender.send_task("defines_job")
    until(lambda: ("plain", "after") in read_ledger(state) or state.letters(), 90)
    assert sorted(read_ledger(state)) == [("plain", "after"), ("plain", "inside")]


@slow
def test_task_of_a_second_app_sees_its_request_through_its_global_name(start, sender, state):
    start("sessions", kind=TwoAppsShop)
    names = ["lazy", "registered"]
    for name in names:
        sender.send_task(name, task_id=name)
    until(lambda: len(read_ledger(state)) == 4 or state.letters() or None in dict(read_ledger(state)), 90)
    assert set(read_ledger(state)) == {(name, f"retry {number} of library") for name in names for number in (0, 1)}
