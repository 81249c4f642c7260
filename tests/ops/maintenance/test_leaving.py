"""The steps back to plain Celery lose nothing."""

import json
import os
import signal
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from celery import Celery

from tests.ops.cli.conftest import Shell
from tests.ops.cli.test_erase import fail
from tests.ops.console.test_jobs_page import add
from tests.rigs.forked import Forked, celery
from tests.rigs.servers import run_sql
from tests.rigs.workers import ROOT, until

APP = ["-A", "tests.ops.maintenance.leaving_app"]
SCRIPT = str(Path(__file__).with_name("leaving_app.py"))


@contextmanager
def running_worker(environment, log):
    log.touch()
    worker = Forked([*APP, "worker", "-c1", "-lINFO", "--without-gossip", "--without-mingle"], ROOT, environment, log)
    try:
        until(lambda: " ready." in log.read_text(), 120, "the worker")
        yield
        worker.terminate()
        worker.wait(120)
    finally:
        if worker.poll() is None:
            os.killpg(worker.pid, signal.SIGKILL)
        print(log.read_text())


def test_waiting_tasks_run_on_plain_celery(database, broker_url, tmp_path):
    environment = os.environ | {"DATABASE_URL": database, "BROKER": "harness://"}

    def run(*words, code=0):
        done = celery(list(words), environment, ROOT)
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout if code == 0 else " ".join(done.stderr.split())

    def column(query):
        return sorted(value for (value,) in run_sql(database, query))

    run(SCRIPT, "prepare")
    with running_worker(environment, tmp_path / "before.log"):
        until(lambda: column("SELECT job_id FROM core.inbox WHERE attempts = 1") == ["retried"], 120, "the retry")
    run(SCRIPT, "send")
    assert "cannot use harness://" in run(*APP, "harness", "leave", "--yes", code=1)
    environment["BROKER"] = broker_url
    assert "Stop the workers" in run(*APP, "harness", "leave", "--yes", code=1)
    for table in ("workers", "presence", "feeds"):  # instead of waiting 45 seconds
        run_sql(database, f"UPDATE core.{table} SET seen_at = seen_at - interval '1 minute'")
    run_sql(database, "UPDATE core.inbox SET available_at = now() WHERE job_id = 'retried'")
    assert "6 waiting tasks" in run(*APP, "harness", "migrate", "--down", "base", code=1)

    with running_worker(environment | {"PLAIN": "1"}, tmp_path / "after.log"):
        left = json.loads(run(*APP, "harness", "leave", "--yes", "--json"))
        assert (left["waiting_tasks"], left["rejected"]) == (5, {})
        assert "waiting task" not in run(*APP, "harness", "migrate", "--down", "base", code=1)
        run(*APP, "harness", "migrate", "--down", "base", "--yes")
        until(lambda: column("SELECT name FROM effects") == ["enqueued", "retried", "routed"], 120, "the due tasks")
        with Celery(broker=broker_url, set_as_current=False) as app:
            [held] = app.control.inspect(timeout=60, limit=1).scheduled().values()
    waits = {each["request"]["id"]: datetime.fromisoformat(each["eta"]) - datetime.now(UTC) for each in held}
    assert waits.keys() == {"scheduled", "reminder"}
    assert all(timedelta(hours=23) < wait < timedelta(hours=24) for wait in waits.values())
    assert column("SELECT task FROM django_celery_beat_periodictask") == ["celery.backend_cleanup", "mail"]
    assert column("SELECT tablename FROM pg_tables WHERE schemaname = 'core'") == ["harness_version"]


@pytest.fixture
def shell(place):
    made = Shell(place.url)
    yield made
    made.close()


def test_job_that_is_in_the_broker_is_not_sent_again(place, shell):
    add(place, "sent")
    place.run("UPDATE core.inbox SET leased_until = now() + interval '5 min'")
    assert "run them twice" in " ".join(shell("leave", "--yes", code=1).stderr.split())
    assert place.one("SELECT count(*) FROM core.inbox") == 1


def test_paused_tasks_and_dead_letters_stay_and_are_reported(place, shell):
    add(place, "paused")
    place.run("UPDATE core.inbox SET leased_until = now() + interval '1 hour', relay_error = 'paused'")
    fail(place, "dead", None, "value")
    done = shell("leave", "--yes", "--json", code=1)
    counts = json.loads(done.stdout)
    assert (counts["waiting_tasks"], counts["paused_tasks"], counts["open_dead_letters"]) == (0, 1, 1)
    assert place.one("SELECT count(*) FROM core.inbox") == 1


def test_downgrade_counts_only_the_tables_that_it_drops(place, shell):
    add(place, "waiting")
    fail(place, "dead", None, "value")
    assert "1 waiting task, 1 open dead letter" in " ".join(shell("migrate", "--down", "base", code=1).stderr.split())
    assert "waiting task" not in shell("migrate", "--down", "0034", code=1).stderr
