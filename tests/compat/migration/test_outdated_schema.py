"""On a schema older than `OLDEST`, every kind of process says to run `migrate`, and no message is lost."""

from contextlib import closing

import pytest
from fastapi.testclient import TestClient
from sqlalchemy import text

from harness.core.errors import TablesUnusable
from harness.ops.console.app import create_app
from harness.schema import revisions
from harness.schema.migrations import downgrade, upgrade
from tests.compat.migration.releases import RELEASED
from tests.features.sources import webhooks
from tests.ops.cli.conftest import Shell
from tests.rigs.servers import run_sql
from tests.rigs.workers import ForkedWorker, on_one_broker, until

ADVICE = "harness migrate"
COMMANDS = (
    *("status", "job a", "inbox", "cancel a --note twice", "pause", "limits list", "alerts list", "audit verify"),
    *("dead-letters list", "dead-letters replay 1", "prune", "replay-sweep", "console token list", "relay", "watch"),
    *("metrics", "health", "check", "migrate --check"),
)


@pytest.fixture
def shell(database):
    downgrade(database, revision="0028")
    with closing(Shell(database)) as shell:
        yield shell


def test_function_tells_the_oldest_revision_from_earlier_releases(database):
    query = f"SELECT to_regproc('core.{revisions.OLDEST_FUNCTION}') IS NOT NULL"
    downgrade(database, revision=revisions.OLDEST)
    assert run_sql(database, query) == [(True,)]
    downgrade(database, revision=max(each.revision for each in RELEASED.values() if each.revision < revisions.OLDEST))
    assert run_sql(database, query) == [(False,)]


def test_commands_say_to_migrate(shell, monkeypatch):
    monkeypatch.setattr(shell.app.log, "setup", lambda **options: None)
    for command in COMMANDS:
        result = shell(*command.split(), code=1)
        assert ADVICE in " ".join(result.output.split()), command
        assert "PostgreSQL is unavailable" not in result.output, command
    shell("migrate")
    shell("dead-letters", "list", code=None)
    assert shell.json("inbox")["jobs"] == []


def test_console_says_to_migrate_and_recovers(shell):
    app = create_app(shell.harness)
    with TestClient(app, headers={"Authorization": "Bearer unknown"}) as client:
        response = client.get("/api/v1/inbox")
        assert (response.status_code, ADVICE in response.json()["detail"]) == (503, True)
        shell.harness.migrate()
        assert client.get("/api/v1/inbox").status_code == 401
    app.state.access.database.dispose()


def test_webhook_is_rejected_until_the_migration(database, caplog):
    downgrade(database, revision="0028")
    body = b'{"repository": {"full_name": "shop"}}'
    with closing(webhooks.make(database)) as harness:
        assert webhooks.one(harness.webhooks(), body)[0] == 503
        assert ADVICE in caplog.text
        harness.migrate()
        assert webhooks.one(harness.webhooks(), body)[0] < 300
    assert run_sql(database, "SELECT task FROM core.inbox") == [("take",)]


def test_status_and_eager_jobs_raise(shell):
    with pytest.raises(TablesUnusable, match=ADVICE):
        shell.harness.status("a")
    with pytest.raises(TablesUnusable, match=ADVICE):
        shell.app.tasks["pay"].apply([7], throw=True)


def test_enqueue_warns_once_and_its_jobs_survive_the_migration(shell, caplog):
    for job_id in ("a", "b"):
        with shell.harness.database.begin() as session:
            shell.harness.enqueue(session, shell.app.tasks["pay"].s(7), job_id=job_id)
    assert caplog.text.count(ADVICE) == 1
    shell.harness.migrate()
    assert [shell.harness.status(job_id).state for job_id in ("a", "b")] == ["waiting"] * 2


def test_check_leaves_the_callers_transaction_untouched(database):
    with closing(Shell(database)) as shell, shell.harness.database.begin("audit") as session:
        session.execute(text("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ"))
        assert session.scalar(text("SHOW transaction_isolation")) == "repeatable read"


@on_one_broker
def test_worker_exits_without_consuming(broker_url, database, start_worker, sender, state, tmp_path):
    downgrade(database, revision="0028")
    sender.send_task("credit", task_id="a")
    early = ForkedWorker(broker_url, database, tmp_path / "early.log")
    try:
        assert early.launch().wait(120) != 0
    finally:
        early.end()
    assert ADVICE in early.text()
    upgrade(database)
    start_worker()
    until(lambda: state.effects("a") == 1)


@on_one_broker
@pytest.mark.parametrize("revision", ["0005", "0028"])
def test_worker_that_missed_the_startup_check_holds_its_messages(
    revision, database, postgres_url, start_worker, sender, state
):
    downgrade(database, revision=revision)
    allow = f'ALTER DATABASE "{state.engine.url.database}" ALLOW_CONNECTIONS'
    run_sql(postgres_url, f"{allow} false")
    worker = start_worker(concurrency=3)
    run_sql(postgres_url, f"{allow} true")
    sender.send_task("credit", task_id="now")
    sender.send_task("credit", task_id="later", countdown=1)
    sender.send_task("nobody", task_id="unknown")
    until(lambda: worker.text().count("holding the message (database away): The tables") == 3, 60)
    assert state.sql("SELECT FROM core.processed_jobs") == []
    upgrade(database)

    def have_settled():
        # The backoff of an unknown task adds up to as much as 130 seconds.
        state.sql("UPDATE core.inbox SET available_at = now() WHERE job_id = 'unknown' AND available_at > now()")
        return all(map(state.settled, ("now", "later", "unknown")))

    until(have_settled, 120)
    assert [state.effects("now"), state.effects("later")] == [1, 1]
    assert [(letter.job_id, letter.reason) for letter in state.letters()] == [("unknown", "unknown_task")]
