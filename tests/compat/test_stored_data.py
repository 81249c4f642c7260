"""Each release's recorded data opens through every command and every GET route."""

import re
import shlex
from contextlib import closing
from pathlib import Path
from urllib.parse import quote

import click
import pytest
from celery.bin.base import CLIContext
from click.testing import CliRunner
from starlette.testclient import TestClient

from harness.ops.access.identity import Permission
from harness.ops.access.queries import Tokens
from harness.ops.cli.main import harness as cli
from harness.ops.console.app import ROUTERS, create_app
from harness.schema import migrations
from tests.compat.app import recorded, shop
from tests.compat.migration.releases import RELEASED
from tests.rigs.servers import run_sql

RELEASES = Path(__file__).with_name("releases")
RECORDINGS = sorted(str(file.parent.relative_to(RELEASES)) for file in RELEASES.rglob("data.jsonl"))
#: What a placeholder stands for. A line or route runs once for each row.
PLACEHOLDERS = {
    "letter": "SELECT id FROM core.dead_letters",
    "cause": "SELECT id FROM core.causes",
    "open_letter": "SELECT id FROM core.dead_letters WHERE resolved_at IS NULL",
    "job": "SELECT job_id FROM core.processed_jobs UNION SELECT job_id FROM core.inbox WHERE service = 'shop'",
    "waiting_job": "SELECT job_id FROM core.inbox ORDER BY id LIMIT 1",
    "audit": "SELECT id FROM core.audit_log",
}
#: These must succeed.
READING = """
dead-letters list
dead-letters causes
dead-letters show {letter}
job -- {job}
inbox
inbox --blocked
status
trends
alerts list
audit list
audit show {audit}
audit export
audit seal
audit verify
limits list
schedule
pause
metrics
console token list
explain
migrate --check
"""
#: These run afterwards. One may refuse, with exit code 1, or find nothing, with 3.
CHANGING = """
check
health
runs
inbox received
inbox postpone --for 1h -- {waiting_job}
inbox now -- {waiting_job}
inbox resend
cancel --note why -- {waiting_job}
inbox cancel --note why --yes -- {waiting_job}
dead-letters retry {open_letter} --dry-run
dead-letters discard {open_letter} --note why --dry-run
dead-letters replay {open_letter}
enqueue step
pause step --reason why
resume step
replay-sweep
reorder --yes
prune
audit erase {audit} --reason why
erase --job-id {waiting_job} --reason why --yes
"""
#: Servers, and commands that read no recorded row. `test_upgrade.py` runs a worker, with its relay and watch.
WITHOUT_DATA = {
    *("dev", "relay", "receive", "watch", "attachment", "empty-copy", "leave", "limits set", "limits reset"),
    *(f"alerts {name}" for name in ("retry", "mute", "unmute", "test")),
    *(f"console token {name}" for name in ("create", "revoke")),
}
#: Routes that read no recorded row.
OTHER_ROUTES = re.compile(r"/static/|/sign-in|/stack|\{act_id\}|\{sha256\}")
PARAMETERS = {
    r"(?<=causes/)\{number:int\}": "{cause}",
    r"\{(number:int|dead_letter_id)\}": "{letter}",
    r"\{job_id:path\}": "{job}",
}
QUERIES = ["/jobs?id={job}", "/dead-letters?status=all", "/api/v1/dead-letters?status=all"]


def list_commands(group, path=""):
    for name in group.commands:
        command = group.commands[name]
        yield from list_commands(command, f"{path}{name} ") if isinstance(command, click.Group) else [path + name]


def list_routes():
    for path in (route.path for router in ROUTERS for route in router.routes if "GET" in route.methods):
        if not OTHER_ROUTES.search(path):
            for pattern, placeholder in PARAMETERS.items():
                path = re.sub(pattern, placeholder, path)
            yield path


def expand(template, database, escape):
    if not (found := re.search(r"\{(\w+)\}", template)):
        return [template]
    return [template.replace(found[0], escape(str(value))) for (value,) in run_sql(database, PLACEHOLDERS[found[1]])]


def run_commands(harness, database, lines):
    for template in lines.strip().splitlines():
        for line in expand(template, database, shlex.quote):
            context = CLIContext(app=harness.app, no_color=True, workdir=None)
            yield line, CliRunner().invoke(cli, shlex.split(line), obj=context, catch_exceptions=False)


def get_routes(harness, database):
    with harness.database.begin() as session:
        token = harness.store.get(Tokens).create(
            session, "shop", "operator", permissions=list(Permission), tenants=None, clearance=3
        )
    app = create_app(harness)
    with TestClient(app, "http://localhost", headers={"Authorization": f"Bearer {token}"}) as client:
        for template in (*list_routes(), *QUERIES):
            for path in expand(template, database, lambda value: quote(value, safe="")):
                yield path, client.get(path)
    app.state.access.database.dispose()


def is_answered(path, response):
    """The form for an edit is refused if the dead letter's reason or task allows none."""
    return response.status_code == 200 or (path.endswith("/form") and response.status_code == 409)


def test_every_command_is_run_or_reads_no_stored_row():
    lines = [f"{line} " for line in (READING + CHANGING).splitlines()]
    untested = {name for name in list_commands(cli) if not any(line.startswith(f"{name} ") for line in lines)}
    assert untested == WITHOUT_DATA


@pytest.mark.parametrize("recording", RECORDINGS)
def test_data_opens_through_every_command_and_route(recording, create_tables, empty_database, redis_url):
    create_tables(RELEASED[recording.partition("/")[0]].revision)
    run_sql(empty_database, shop.TABLES)
    recorded.load(RELEASES / recording, empty_database, redis_url)
    migrations.upgrade(empty_database)
    harness = shop.build(empty_database, redis_url)
    harness.app.conf.update(harness_track=["*"], harness_history="ids", harness_keep_received=7)
    with harness.app, closing(harness):
        responses = dict(get_routes(harness, empty_database))
        assert {path: each.text for path, each in responses.items() if not is_answered(path, each)} == {}
        listed = responses["/api/v1/dead-letters?status=all"].json()["rows"]
        assert {(row["id"],) for row in listed} == set(run_sql(empty_database, PLACEHOLDERS["letter"]))
        assert {
            line: each.output for line, each in run_commands(harness, empty_database, READING) if each.exit_code
        } == {}
        changes = run_commands(harness, empty_database, CHANGING)
        assert {line: each.output for line, each in changes if each.exit_code not in (0, 1, 3)} == {}
