"""An operator works through incidents that a real worker, relay and Redis produce. No row is seeded."""

from contextlib import closing
from datetime import UTC, datetime, timedelta

import pytest
from redis import Redis

from harness.brokers.messages import SENT_AT, TENANT
from harness.ops.access.identity import Permission
from harness.ops.alerts.alerter import evaluate
from tests.ops.cli.conftest import Shell
from tests.ops.console.conftest import Console
from tests.rigs.personal_data import tables_with
from tests.rigs.workers import ForkedWorker, until

pytestmark = pytest.mark.slow


def sign_up(email, password, profile): ...


@pytest.fixture
def console(start, place, redis_url, tmp_path, monkeypatch):
    monkeypatch.setattr("harness.worker.reporting.queues.BROKER_TIMEOUT", 60)
    made: Console = start(alert_retrying=10, alert_latency="5m")
    made.celery.conf.update(broker_url=redis_url, task_default_queue="jobs", task_routes={"report": "reports"})
    worker = ForkedWorker(redis_url, place.url, tmp_path / "log")
    worker.app, worker.concurrency = "tests.ops.console.incident_app", 1
    worker.start()
    yield made
    worker.kill()
    made.celery.close()


@pytest.fixture
def shell(place, redis_url, monkeypatch):
    monkeypatch.setenv("COLUMNS", "160")  # as in a pipe; pytest-xdist sets 80, which cuts off the errors
    with closing(Shell(place.url)) as made, made.app:
        made.app.conf.update(broker_url=redis_url, task_default_queue="jobs", task_routes={"report": "reports"})
        made.app.task(name="sign_up", shared=False)(sign_up)
        yield made


def open_alerts(console):
    until(lambda: evaluate(console.harness), 60)
    return {row.subject for row in console.place.run("SELECT subject FROM core.alerts WHERE closed_at IS NULL")}


def test_message_that_the_broker_rejects_is_shown_paused_and_cancelled(console, place, shell, redis_url):
    client = console.client(*Permission)
    with Redis.from_url(redis_url) as redis:
        redis.set("mail", "not a list")
        with place.database.begin() as session, console.harness.sending(session):
            for task_id, queue in (("kept", "mail"), ("wrong", "mail"), ("unaffected", "other")):
                console.celery.send_task("mail.send", task_id=task_id, queue=queue)
        until(lambda: len(client.get("/api/v1/inbox?state=stuck").json()) == 2 and redis.llen("other"), 90)
        until(lambda: "WRONGTYPE" in client.get("/").text, 60, "the overview shows the error")
        for path in ("/jobs?state=stuck", "/jobs?id=kept"):
            assert "WRONGTYPE" in client.get(path).text, path
        for command, code in (("inbox", 0), ("job kept", 0), ("health", 1)):
            assert "WRONGTYPE" in shell(*command.split(), code=code).stdout, command

        shell("pause", "job:mail.send", "--reason", "the queue is broken")
        until(lambda: shell("inbox", "now", "kept", "wrong", code=None) and "stuck" not in shell("inbox").stdout, 60)
        until(lambda: shell("cancel", "wrong", "--note", "not needed", code=None).exit_code == 0, 60)
        redis.delete("mail")
        shell("resume", "job:mail.send")
        until(lambda: not place.run("SELECT 1 FROM core.inbox"), 90)
        assert [b'"kept"' in message for message in redis.lrange("mail", 0, -1)] == [True]
    assert place.run("SELECT job_id, reason FROM core.dead_letters") == [("wrong", "revoked")]


def test_retries_and_a_slow_queue_are_problems(console, shell):
    client, long_ago = console.client(*Permission), datetime.now(UTC) - timedelta(minutes=8)
    for order in range(12):
        console.celery.send_task("charge", kwargs={"order": order, "api_key": "dummy-key"})
        console.celery.send_task("report", task_id=f"report-{order}", headers={SENT_AT: long_ago.isoformat()})
    until(lambda: len(client.get("/api/v1/inbox?state=retrying").json()) == 12, 90)
    until(lambda: "2 problems need attention" in client.get("/").text, 60)
    for page in (client.get("/").text, client.get("/jobs?state=retrying").text, shell("inbox").stdout):
        assert ("503 from the provider" in page, "dummy-" in page) == (True, False)
    assert {"retrying:charge", "queue:reports"} <= open_alerts(console)
    assert "queued in reports, behind 7 messages" in shell("job", "report-7").stdout


def test_failed_tracked_task_is_masked_and_then_erased(console, place, shell):
    arguments = ("kim@example.org", "dummy-pass", {"hook": "https://example.org/?token=dummy-token"})
    console.celery.send_task("sign_up", arguments, task_id="kim", headers={TENANT: "acme"})
    until(lambda: shell.json("dead-letters", "causes") and not place.run("SELECT 1 FROM core.tracked_runs"), 90)
    for command in ("dead-letters show 1 --full", "dead-letters causes", "job kim", "audit show 1"):
        for flags in ([], ["--json"]):
            shown = shell(*command.split(), *flags).stdout
            assert ("kim@example.org" in shown, "dummy-" in shown) == (True, False), command
    assert "dummy-token" in shell("dead-letters", "show", 1, "--reveal").stdout
    assert open_alerts(console)
    shell("audit", "seal")
    shell("erase", "--tenant", "acme", "--reason", "request 17", "--unfinished", "--yes", code=None)
    assert tables_with(place, "kim@example.org") == tables_with(place, "dummy-") == set()
    assert "no differences" in shell("audit", "verify").stdout
