"""The steps back to plain Celery lose nothing."""

import json
import os
import signal
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from celery import Celery
from kombu import Exchange, Queue

from harness.canvas.map import spread
from harness.store.fence import FenceState
from tests.ops.cli.conftest import Shell
from tests.rigs.dead_letters import SERVICE, message
from tests.rigs.forked import Forked, celery
from tests.rigs.personal_data import fail
from tests.rigs.servers import run_sql
from tests.rigs.waiting_jobs import add
from tests.rigs.workers import ROOT, until

APP = ["-A", "tests.ops.removal.leaving_app"]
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
    take_published(made)  # the memory transport's queues outlive a test
    yield made
    made.close()


def take_published(shell):
    """Return the headers of the messages in the broker."""
    found = []
    with shell.app.connection_for_read() as connection:
        for queue in ("celery", "payments"):
            while (published := connection.default_channel.basic_get(queue, no_ack=True)) is not None:
                found.append(published.headers)
    return found


def send(place, shell, job_id, account=7, **options):
    with place.database.begin() as session, shell.harness.sending(session):
        shell.app.tasks["pay"].apply_async([account], task_id=job_id, countdown=3600, **options)


def test_job_that_is_in_the_broker_is_not_sent_again(place, shell):
    add(place, "sent")
    place.run("UPDATE core.inbox SET leased_until = now() + interval '5 min'")
    assert "run them twice" in " ".join(shell("leave", "--yes", code=1).stderr.split())
    assert place.one("SELECT count(*) FROM core.inbox") == 1


def test_paused_tasks_and_dead_letters_stay_and_are_reported(place, shell):
    add(place, "paused")
    shell("pause", "pay", "--reason", "the bank is down")  # the row is not due, so no relay has marked it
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


def test_resumed_task_is_handed_over_although_no_relay_has_released_it(place, shell):
    add(place, "resumed", delay=0, change="leased_until = now() + interval '1 hour', relay_error = 'paused'")
    assert shell.json("leave", "--yes")["waiting_tasks"] == 1


def test_job_that_was_sent_twice_is_handed_over_once(place, shell):
    shell.app.conf.task_queues = [Queue("celery"), Queue("payments", Exchange("topics", "topic"), "pay.#")]
    place.fence("finished", FenceState.DONE)
    for job_id in ("waiting", "waiting", "finished"):
        send(place, shell, job_id)
    for _ in range(2):
        send(place, shell, "routed", queue="payments", routing_key="pay.now")
    send(place, shell, "overtaken")
    place.fence("overtaken", FenceState.DONE)
    assert shell.json("leave")["waiting_tasks"] == 2
    assert shell.json("leave", "--yes")["duplicates"] == 4
    assert sorted(headers["id"] for headers in take_published(shell)) == ["routed", "waiting"]
    assert place.one("SELECT count(*) FROM core.inbox") == 0


def test_job_id_with_other_arguments_is_neither_run_nor_dropped(place, shell):
    send(place, shell, "order-1", account=7)
    send(place, shell, "order-1", account=8)
    assert "order-1" in shell("leave", "--yes", code=1).stderr
    assert (take_published(shell), place.one("SELECT count(*) FROM core.inbox")) == ([], 2)


def test_job_does_not_overtake_its_predecessor_unless_allowed(place, shell):
    with place.database.begin() as session:
        for account in (7, 8):
            shell.harness.enqueue(session, shell.app.tasks["pay"].s(account), ordering_key="ledger")
    assert "--ignore-order" in shell("leave", code=1).stderr
    assert "--ignore-order" in shell("leave", "--yes", code=1).stderr
    assert take_published(shell) == []
    assert shell.json("leave", "--yes", "--ignore-order")["ordered_tasks"] == 1
    assert len(take_published(shell)) == 2


def test_parts_of_a_map_stay_because_plain_celery_would_discard_them(place, shell):
    headers = {"task": "celery.map", "id": "map"}
    _, payload = spread(shell.app, headers, (("pay", [7]), {}, {"chain": [{"task": "report"}]}), "payments")
    body = json.dumps([[7], {}, {"chord": payload[2]["callbacks"][0].body}]).encode()
    add(place, "map", task="harness.map")
    add(place, "item", message=replace(message("item"), body=body))
    assert shell.json("leave", "--yes", code=1)["rejected"].keys() == {"map", "item"}
    assert take_published(shell) == []


def test_run_of_a_killed_worker_must_become_a_dead_letter_first(place, shell):
    place.run(
        "INSERT INTO core.tracked_runs (id, service, worker, task, job_id, queue, attempt, body, headers, properties, "
        "leased_until) VALUES ('run', :service, 'killed', 'mail', 'mail-1', 'celery', 1, '', '{}', '{}', now())",
        service=SERVICE,
    )
    assert "were interrupted" in " ".join(shell("leave", "--yes", code=1).stderr.split())


def test_job_that_was_brought_forward_loses_its_original_eta(place, shell):
    scheduled = message("early")
    scheduled.headers["eta"] = "2999-01-01T00:00:00+00:00"
    add(place, "early", delay=0, message=scheduled, change="generation = 5")
    shell("leave", "--yes")
    assert [headers.get("eta") for headers in take_published(shell)] == [None]
