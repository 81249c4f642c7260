"""Send a distinct marker through every kind of value, and find each only where the privacy page says that it is."""

import os
import re
import signal
import zlib
from collections import defaultdict

import pytest
from starlette.testclient import TestClient

from harness.ops.access.identity import HIGHEST, Permission
from harness.ops.access.queries import Tokens
from harness.ops.alerts.alerter import evaluate
from harness.ops.console.app import create_app
from tests.features.history.shop import RecordingShop
from tests.rigs.workers import until

pytestmark = pytest.mark.slow
PLANS = {"succeeds": 0, "retries": 1, "fails": 2}
CALLS = {f"{task}-{plan}": (task, plan) for task in ("task", "job", "changes", "full", "bare") for plan in PLANS}
MARKER = re.compile(r"CANARY/([a-z]+-[a-z]+)/([a-z]+)")
#: The kinds of value that no surface shows without a reveal, and those that only a failed task's surfaces show.
MASKED = {"hidden", "password", "link", "credential"}
FREE_TEXT = {"text", "nested", "key", "header"}
ERRORS = {"retry", "error"}
DEAD_LETTER_TABLES = {"dead_letters", "audit_messages", "cause_tenants"}


def send(shop, label, task, plan, **options):
    def mark(kind):
        return f"CANARY/{label}/{kind}"

    args = (PLANS[plan], mark("hidden"), mark("text"), 4711)
    kwargs = {"password": mark("password"), "rows": [{"note": mark("nested"), mark("key"): 1}]}
    kwargs["html"] = f'<a href="https://example.org/?a=1&amp;token={mark("link")}">'
    headers = {"note": mark("header"), "x-api-key": mark("credential")}
    shown = repr((args[0], "***", *args[2:]))
    shop.send(label, *args, task=task, kwargs=kwargs, headers=headers, argsrepr=shown, tenant="acme", **options)


def find(text):
    """Return the kinds of marker in a text, by call."""
    found = defaultdict(set)
    for label, kind in MARKER.findall(text):
        found[label].add(kind)
    return found


def read_tables(shop):
    def decode(table, column, value):
        if (table, column) == ("run_batches", "runs"):
            return zlib.decompress(value).decode()
        return bytes(value).decode("latin-1") if isinstance(value, bytes | memoryview) else str(value)

    texts = {}
    for (table,) in shop.state.sql("SELECT tablename FROM pg_tables WHERE schemaname = 'core'"):
        rows = shop.state.sql(f"SELECT * FROM core.{table}")
        texts[table] = " ".join(decode(table, *cell) for row in rows for cell in row._mapping.items())
    return texts


def handle(plan, card, text, order_id, **more): ...


def read_pages(shop, letter_ids):
    for name in {task for task, _ in CALLS.values()}:  # the console masks every argument of a task that it lacks
        shop.client.task(name=name, shared=False)(handle)
    paths = ["/", "/runs", "/dead-letters", "/causes", "/inbox", "/system", "/trends", "/workers", "/schedule"]
    paths += [f"/jobs?state={state}" for state in ("running", "queued", "retrying", "scheduled")]
    paths += [f"/api/v1/{each}" for each in ("runs", "dead-letters", "causes", "inbox", "audit")]
    paths += [f"{root}/dead-letters/{each}" for each in letter_ids for root in ("", "/api/v1")]
    paths += [f"{page}{label}" for label in CALLS for page in ("/runs?id=", "/jobs?id=")]
    with shop.harness.database.begin() as session:
        rights = {"permissions": list(Permission), "tenants": None, "clearance": HIGHEST}
        token = shop.harness.store.get(Tokens).create(session, "shop", "ann", **rights)
    app = create_app(shop.harness)
    with TestClient(app, base_url="http://localhost", headers={"Authorization": f"Bearer {token}"}) as client:
        responses = {path: client.get(path) for path in paths}
    app.state.access.database.dispose()
    assert {path: each.status_code for path, each in responses.items() if each.status_code != 200} == {}
    return {path: each.text for path, each in responses.items()}


def check_surface(name, text):
    for label, kinds in find(text).items():
        task, plan = CALLS[label]
        allowed = (
            (FREE_TEXT | ERRORS)
            if plan == "fails"
            else (FREE_TEXT - {"header"}) | {"retry"}
            if task == "full"
            else set()
        )
        assert kinds <= allowed, (name, label)


def test_worker_reports_only_the_arguments_that_the_history_would_keep(redis_url, database, tmp_path):
    with RecordingShop(redis_url, database, tmp_path) as shop:
        shop.app = "tests.features.history.canary_app"
        worker = shop.start("prefork")
        for task in ("task", "full", "bare"):
            send(shop, f"{task}-succeeds", task, "succeeds", countdown=3600)
        total = "SELECT FROM core.workers WHERE status #> '{unfinished,scheduled,total}' = '3'"
        until(lambda: shop.state.sql(total), 60)
        reported = read_tables(shop)["workers"]
        assert find(reported) == {"full-succeeds": FREE_TEXT - {"header"}}
        assert reported.count("'order_id': 4711") == 2
        os.kill(worker.process.pid, signal.SIGTERM)
        until(lambda: not find(read_tables(shop)["workers"]), 60, "its last report lists no tasks")


@pytest.mark.parametrize("broker", ["redis", "harness://"])
def test_markers_appear_only_where_the_manual_says(broker, redis_url, database, tmp_path):
    with RecordingShop(redis_url if broker == "redis" else broker, database, tmp_path) as shop:
        shop.app = "tests.features.history.canary_app"
        worker = shop.start("prefork")
        for label, (task, plan) in CALLS.items():
            send(shop, label, task, plan)
        first = shop.client.signature("task", (0, "", "", 1), task_id="task-chain")
        (first | shop.client.signature("step", (1,))).apply_async(tenant="acme")
        assert len(shop.runs(26, tenant="acme") + shop.runs(1, task="step")) == 27
        letter_ids = [shop.dead_letter(label).id for label, (_, plan) in CALLS.items() if plan == "fails"]
        until(lambda: not shop.running() and not shop.state.sql("SELECT FROM core.inbox"), 60)

        until(lambda: evaluate(shop.harness, thorough=False) and shop.state.sql("SELECT FROM core.alerts"), 60)

        commands = ["runs", "dead-letters list", "dead-letters causes", f"dead-letters show {letter_ids[0]} --full"]
        for command in [*commands, "job job-fails --full", "audit list"]:
            done = shop.command(*command.split())
            assert done.returncode == 0, done.stderr
            check_surface(command, done.stdout)
        for command in ("alerts list --json", "metrics"):
            assert not find(shop.command(*command.split()).stdout), command
        pages = read_pages(shop, letter_ids)
        for path, text in pages.items():
            check_surface(path, text)
        assert find(pages[f"/dead-letters/{letter_ids[0]}"])["task-fails"] >= {"text", "error"}
        assert "harness_history_arguments" in pages["/runs?id=task-succeeds"]

        until(lambda: not find(read_tables(shop)["workers"]), 60, "the worker has reported that it is idle")
        tables = read_tables(shop)
        assert {table for table, text in tables.items() if find(text)} <= DEAD_LETTER_TABLES | {"run_batches"}
        errors = {"succeeds": set(), "retries": {"retry"}, "fails": ERRORS}
        assert find(tables["run_batches"]) == {f"full-{plan}": FREE_TEXT - {"header"} | errors[plan] for plan in PLANS}
        for task in ("task", "job", "changes", "full", "bare"):
            attempts = sorted((run.attempt, run.error_type) for run in shop.runs(2, job_id=f"{task}-fails"))
            assert attempts == [(1, "OSError"), (2, "ValueError")], task
        for table in DEAD_LETTER_TABLES:
            assert {CALLS[label][1] for label in find(tables[table])} <= {"fails"}, table
        assert find(tables["dead_letters"])["task-fails"] >= MASKED | FREE_TEXT, "a replay needs the exact message"

        own_lines = [line for line in worker.text().splitlines() if re.search(r"\] \w+ job_id=", line)]
        assert own_lines
        assert not find("\n".join(own_lines))
        own_events = until(lambda: re.findall(r'.*"logger": "harness".*', (tmp_path / "sentry").read_text()), 60)
        assert not find("\n".join(own_events))

        done = shop.command("erase", "--tenant", "acme", "--reason", "asked", "--unfinished", "--yes")
        assert done.returncode == 0, done.stdout
        assert [table for table, text in read_tables(shop).items() if find(text)] == []
        assert "step" not in shop.stored_text()
