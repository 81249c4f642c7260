"""compose.yaml on real servers: its services' own commands, as plain processes."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import urllib.request
from base64 import b64encode
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any
from urllib.error import HTTPError

import psutil
import psycopg2
import pytest
from ruamel.yaml import YAML

from harness.dev.process import port_is_free
from harness.schema.migrations import current_revision
from harness.schema.revisions import newest_revision
from tests.project.deploy.composed import COMPOSE, SERVICES, Stack
from tests.rigs.forked import celery
from tests.rigs.servers import Databases, Servers, run_sql
from tests.rigs.urls import read_url
from tests.rigs.workers import ROOT, until

ACCOUNT = "octocat/hello-world"
#: The timeout in seconds for steps that take ten on an idle machine.
SLOW = 240


def settings_of(command: list[str]) -> dict[str, str]:
    """Parse PostgreSQL's settings from its command line."""
    return dict(word.split("=", 1) for word in command if "=" in word)


@pytest.fixture
def stack(servers: Servers, tmp_path: Path) -> Iterator[Stack]:
    """The services, on a PostgreSQL with compose's settings. An unknown setting stops it from starting."""
    # tests/worker/guarantees/test_outages.py covers RabbitMQ's only setting.
    [content] = [config["content"] for config in COMPOSE["configs"].values()]
    assert re.findall(r"^(\w+) = \d+$", content, re.MULTILINE) == ["consumer_timeout"]
    broker = servers.rabbitmq_url()
    postgres = servers.own_postgres(**settings_of(SERVICES["postgres"]["command"]))
    subprocess.run([ROOT / "deploy" / "make-env", tmp_path / "secrets"], check=True, capture_output=True)
    made = Stack(tmp_path, tmp_path / "secrets", Databases(postgres.url).make_empty(), broker)
    yield made
    made.close()
    servers.discard(postgres)
    servers.close_rabbitmq_url(broker)


def send(stack: Stack, *job_ids: str) -> None:
    """Send a delivery as the webhook endpoint does, in a process with the app's environment."""
    payload = {"action": "opened", "repository": {"full_name": ACCOUNT}, "sender": {"login": "ann"}}
    code = "from examples.github_ledger.app import receive\n"
    code += "".join(f"receive({job_id!r}, 'issues', {payload!r})\n" for job_id in job_ids)
    (stack.folder / "send.py").write_text(code)
    done = celery([str(stack.folder / "send.py")], stack.environment("worker"), stack.image)
    assert done.returncode == 0, done.stderr


def entries(stack: Stack) -> dict[Any, Any]:
    return dict(run_sql(stack.database, "SELECT delivery_id, count(*) FROM entries GROUP BY 1"))  # type: ignore[arg-type]


def catches_sigterm(pid: int) -> bool:
    """Return whether the process handles SIGTERM. The kernel drops unhandled signals for PID 1."""
    status = Path(f"/proc/{pid}/status").read_text()
    caught = re.search(r"^SigCgt:\s+(\w+)", status, re.MULTILINE)
    assert caught
    return bool(int(caught[1], 16) & 1 << signal.SIGTERM - 1)


@pytest.mark.rabbitmq
def test_compose_services_work_together(stack: Stack) -> None:
    for name in ("migrate", "ledger"):
        done = stack.run(name)
        assert done.returncode == 0, done.stderr
    assert current_revision(stack.database) == newest_revision()
    programs = ("worker", "relay", "beat", "flower")
    for name in programs:
        stack.start(name)
    until(lambda: " ready." in stack.text("worker"), SLOW, stack.text("worker"))
    until(lambda: "relaying the jobs" in stack.text("relay"), SLOW)
    until(lambda: "beat: Starting" in stack.text("beat"), SLOW)
    assert [name for name in programs if stack.running[name].poll() is not None] == []
    until(lambda: stack.healthy("flower"), SLOW, stack.text("flower"))
    until(lambda: stack.healthy("worker"), SLOW, stack.text("worker"))

    send(stack, "one", "one")
    until(lambda: entries(stack) == {"one": 1}, SLOW)
    until(lambda: "duplicate" in stack.text("worker"), SLOW, "the second message is a duplicate")

    # The relay runs as its own service. The worker has two pool processes and a watch process.
    until(lambda: len(psutil.Process(stack.running["worker"].pid).children()) == 3, SLOW, "three children")
    check_dead_letter_replay(stack)

    flower = urllib.request.Request(f"http://127.0.0.1:{stack.port}/api/tasks")
    login = stack.environment("flower")["FLOWER_BASIC_AUTH"]
    flower.add_header("Authorization", "Basic " + b64encode(login.encode()).decode())
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def flower_lists_job() -> bool:
        return b"github_ledger.book_activity" in read_url(flower)

    until(flower_lists_job, SLOW)
    with pytest.raises(HTTPError, match="401"):
        read_url(f"http://127.0.0.1:{stack.port}/api/tasks")

    # The sizing from docs/howto/deploy.md: one connection per worker process, two for the relay and one for beat.
    others = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()"
    # A backend stays listed for a moment after its client has disconnected.
    until(lambda: run_sql(stack.database, others)[0][0] <= 4 + 2 + 1, 30, "at most seven")  # type: ignore[operator]
    assert list((stack.folder / "beat").glob("schedule*")), "beat keeps its schedule in the volume"
    check_metrics(stack, opener)
    check_warm_shutdown(stack)
    assert not stack.healthy("worker")
    for name in ("beat", "relay", "flower", "metrics"):
        assert catches_sigterm(stack.running[name].pid), name
        assert stack.stop(name) == 0, (name, stack.text(name)[-1000:])
    assert not stack.healthy("flower")


def check_dead_letter_replay(stack: Stack) -> None:
    """Dead-letter a job, open its account with the one-shot service, and replay it through the standalone relay."""
    run_sql(stack.database, "DELETE FROM entries; DELETE FROM accounts")
    send(stack, "two")
    until(lambda: run_sql(stack.database, "SELECT 1 FROM core.dead_letters"), SLOW, "a dead letter")
    assert stack.run("ledger").returncode == 0
    command = ["-A", "examples.github_ledger.app", "harness", "dead-letters", "replay", "1"]
    done = celery(command, stack.environment("worker"), stack.image)
    assert done.returncode == 0, done.stderr
    until(lambda: entries(stack) == {"two": 1}, SLOW, "replayed by the relay")


def check_metrics(stack: Stack, opener: urllib.request.OpenerDirector) -> None:
    """The metrics service exports what the alerting rules read."""
    stack.start("metrics")
    until(lambda: not port_is_free(stack.metrics_port), SLOW)
    with opener.open(f"http://127.0.0.1:{stack.metrics_port}/metrics", timeout=60) as answer:
        page = answer.read().decode()
    [group] = YAML(typ="safe").load(ROOT / "deploy/prometheus/rules.yml")["groups"]
    needed = {name for rule in group["rules"] for name in re.findall(r"harness_\w+", rule["expr"])}
    # The example has no alert channel, expected failure or source.
    unused = {"harness_alerts_undelivered", "harness_dead_letters_expected", "harness_source_oldest_age_seconds"}
    assert needed - set(re.findall(r"^# TYPE (\w+)", page, re.MULTILINE)) == unused
    assert set(re.findall(r"^harness_scrape_success.* (.*)", page, re.MULTILINE)) == {"1.0"}


def check_warm_shutdown(stack: Stack) -> None:
    """Send SIGTERM while a job waits for a lock. The job must finish before the worker exits."""
    worker = stack.running["worker"]
    with closing(psycopg2.connect(stack.database)) as connection, connection.cursor() as cursor:
        cursor.execute("SELECT * FROM accounts FOR UPDATE")
        send(stack, "three")
        blocked = "SELECT 1 FROM pg_stat_activity WHERE wait_event_type = 'Lock'"
        until(lambda: run_sql(stack.database, blocked), SLOW, "the job is running")
        assert catches_sigterm(worker.pid)
        worker.send_signal(signal.SIGTERM)
        until(lambda: "Warm shutdown" in stack.text("worker"), SLOW)
        assert worker.poll() is None
        connection.rollback()
    assert worker.wait(SLOW) == 0, stack.text("worker")[-1000:]
    assert entries(stack) == {"two": 1, "three": 1}
    assert run_sql(stack.database, "SELECT job_id, state FROM core.processed_jobs WHERE job_id = 'three'") == [
        ("three", "done")
    ]


@pytest.mark.process
def test_make_env_overwrites_nothing(tmp_path: Path) -> None:
    script = [ROOT / "deploy" / "make-env", tmp_path / "secrets"]
    subprocess.run(script, check=True, capture_output=True)
    files = {path.name: path.read_text() for path in (tmp_path / "secrets").iterdir()}
    assert set(files) == {"app.env", "flower.env", "postgres.env", "rabbitmq.env"}
    assert {os.stat(tmp_path / "secrets" / name).st_mode & 0o077 for name in files} == {0}
    again = subprocess.run(script, capture_output=True, text=True)
    assert again.returncode == 1
    assert "already exists" in again.stderr
    assert {path.name: path.read_text() for path in (tmp_path / "secrets").iterdir()} == files
    password = re.search(r"POSTGRES_PASSWORD=(\w{36})", files["postgres.env"])
    assert password
    assert f"ledger:{password[1]}@postgres" in files["app.env"]
