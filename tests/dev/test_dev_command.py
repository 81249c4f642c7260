"""`harness dev` starts everything, runs a job, and leaves no process behind."""

from __future__ import annotations

import itertools
import json
import os
import re
import signal
import urllib.request
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import psutil
import psycopg2
import pytest
from kombu import Connection

from harness.dev import supervisor
from harness.dev.process import free_port
from tests.dev.running import GONE, Dev, gone, running, send
from tests.rigs.forked import celery
from tests.rigs.servers import run_sql
from tests.rigs.workers import ROOT, until

pytestmark = pytest.mark.process


@contextmanager
def second_on(first: Dev, tmp_path: Path) -> Iterator[Dev]:
    """Start a second run on the same data folder."""
    (tmp_path / "second").mkdir()
    (tmp_path / "second" / "data").symlink_to(first.data)
    with running(tmp_path / "second") as dev:
        yield dev


def test_dev_starts_runs_a_job_and_stops_in_order(tmp_path: Path) -> None:
    """The app declares a source and has other servers configured."""
    configured = {name: f"{scheme}://nobody:secret@127.0.0.1:1/0" for name, scheme in GONE.items()}
    with running(tmp_path, "sources", flower=True, programs=5, **configured) as dev:
        dev.wait_for(r"worker \|.* ready\.")
        received = dev.wait_for(r"worker \|.*receive: ready, receiver pid=(\d+) reads from letters \(queue letters\)")
        dev.wait_for(r"dev \| flower +http://harness:[\w-]+@127\.0\.0\.1:\d+/")
        link = dev.wait_for(r"dev \| console +(http://127\.0\.0\.1:\d+/sign-in\?link=\S+)  \(one-time sign-in link\)")
        with urllib.request.build_opener(urllib.request.HTTPCookieProcessor()).open(link[1]) as page:
            assert b"Sign out" in page.read()
        environment = dev.environment()
        database = environment["HARNESS_DATABASE_URL"].replace("+psycopg2", "")
        run_sql(database, "CREATE TABLE kept (value text)")

        assert dev.output.index(" ready.") < dev.output.index("dev | console")
        assert not re.search(r"(beat|console) \||\[tasks\]|mingle", dev.output), "no banners"
        assert dev.output.count("the retries of an error ignore retry_backoff=True") == 1

        # Maintenance that has nothing to do is silent. The worker has one process, so it precedes the next job.
        for task in ("harness.replay", "harness.alert"):
            assert celery(["-A", "tests.dev.devapp", "call", task], os.environ | environment, ROOT).returncode == 0

        assert "edits to your code need a restart; pass --reload" in dev.output

        # The configured servers are not used.
        assert environment["HARNESS_DATABASE_URL"].startswith("postgresql+psycopg2://harness:")
        assert environment["CELERY_RESULT_BACKEND"] == environment["CELERY_BROKER_URL"].removesuffix("/0") + "/1"
        expected_text = "not used  postgresql://127.0.0.1:1/0, redis://127.0.0.1:1/0  (pass --configured"
        assert expected_text in dev.output

        # A job takes effect.
        send(environment, "one")
        until(lambda: run_sql(database, "SELECT 1 FROM core.processed_jobs"), 60, "the job is done")
        assert run_sql(database, "SELECT value FROM kept") == [("one",)]

        # So does an external message: the worker has started a receiver, which `harness check` reports.
        with Connection(environment["CELERY_BROKER_URL"]) as connection, connection.SimpleQueue("letters") as queue:
            queue.put({"value": "from outside"}, serializer="json", message_id="letter-1")
        until(lambda: ("from outside",) in run_sql(database, "SELECT value FROM kept"), 60, "the message is ingested")
        checked = celery(["-A", "tests.dev.sourceapp", "harness", "check", "--json"], os.environ | environment, ROOT)
        findings = {row["name"]: row for row in json.loads(checked.stdout)["findings"]}
        seen = findings["receiver-seen"]
        assert (seen["verdict"], seen["what"][:17]) == ("ok", "Seen: letters on "), checked.stdout

        with second_on(dev, tmp_path) as second:
            assert second.process.wait(30) == 1
            assert re.search(rf"error: .*/data is in use by process {dev.process.pid}: stop that", second.output)

        dev.wait_for("started; Ctrl-C stops all")
        dev.process.send_signal(signal.SIGINT)
        assert dev.process.wait(40) == 0, dev.output
        stopped = re.findall(r"dev \| stopping (\w+)", dev.output)
        assert stopped == ["flower", "console", "beat", "worker", "valkey", "postgres"]
        assert gone(int(received[1]))
        assert dev.left_over() == []
        assert "task harness." not in dev.output.lower()
        assert "completed job_id=" in dev.output
        assert " flower | " not in dev.output, "Flower logs no warnings"
        assert "WARNING/" not in dev.output, "nor has the worker"
        assert [file for file in (dev.data / "flower").iterdir() if file.name.startswith("memory")]
        assert not (dev.data / "env").exists()
        assert environment["HARNESS_DATABASE_URL"].split("@")[0] not in dev.output  # the password


@pytest.mark.slow
def test_dev_survives_losing_its_ports_while_it_starts(tmp_path: Path) -> None:
    settings = {"RIVAL_FOLDER": str(tmp_path), "FLOWER_PORT": str(free_port())}
    with running(tmp_path, "rival", flower=True, programs=7, **settings) as dev:
        dev.wait_for("started; Ctrl-C stops all", 300)
        assert {file.stem for file in tmp_path.glob("*.taken")} == {"console", "flower"}
        link = dev.wait_for(r"dev \| console +(http://\S+)  \(one-time sign-in link\)$")
        with urllib.request.build_opener(urllib.request.HTTPCookieProcessor()).open(link[1]) as page:
            assert b"Sign out" in page.read()
        dev.process.send_signal(signal.SIGINT)
        assert dev.process.wait(120) == 0, dev.output
        assert "exited" not in dev.output
        assert "already in use" not in dev.output


@pytest.mark.slow
def test_dev_exits_with_1_when_components_die(tmp_path: Path) -> None:
    """Both failures are reported, and the worker stops although its database is gone."""
    with running(tmp_path, programs=2) as dev:  # beat is found by its command line
        dev.wait_for(r"worker \|.* ready\.")
        supervisor, parts = psutil.Process(dev.process.pid), ("postgres", "beat")
        killed = [dev.child(lambda line, part=part: part in line or part in line[0]) for part in parts]
        supervisor.suspend()  # it notices both together
        for part in killed:
            part.kill()
        until(lambda: all(part.status() == psutil.STATUS_ZOMBIE for part in killed), what="both are dead")
        until(lambda: all(part.num_threads() <= 1 for part in killed), what="their other threads have ended")
        supervisor.resume()
        assert dev.process.wait(60) == 1
        assert re.search(r"ended unexpectedly: postgres \(see .*\), beat \(status -9\); stopping all", dev.output), (
            dev.output
        )
        assert dev.output.rstrip().endswith("stopped")
        assert dev.left_over() == []


@pytest.mark.slow
def test_killing_dev_leaves_no_processes(tmp_path: Path) -> None:
    with running(tmp_path, programs=3) as dev:
        dev.wait_for(r"worker \|.* ready\.")
        dev.process.kill()
        dev.process.wait()
        assert len(dev.children) >= 4
        assert dev.left_over() == []


@pytest.mark.slow
def test_configured_servers_are_used_and_named_when_asked_for(tmp_path: Path, database: str, redis_url: str) -> None:
    servers = {"HARNESS_DATABASE_URL": database, "CELERY_BROKER_URL": redis_url}
    with running(tmp_path, configured=True, programs=3, **servers) as dev:
        dev.wait_for(r"worker \|.* ready\.")
        assert [p.name for p in dev.data.iterdir() if not p.name.startswith("celerybeat-schedule")] == ["lock"]
        with second_on(dev, tmp_path) as second:
            assert second.process.wait(30) == 1, "two beats with one schedule file"
            assert f"/data is in use by process {dev.process.pid}: stop that first" in second.output
        assert dev.process.poll() is None
        dev.process.send_signal(signal.SIGTERM)
        assert dev.process.wait(40) == 0
        assert re.search(r"from HARNESS_DATABASE_URL in the environment, .*will be migrated", dev.output)
        assert re.search(r"from CELERY_BROKER_URL in the environment, .*queued messages will be consumed", dev.output)
        assert database.split("@")[0] not in dev.output


def test_unavailable_configured_server_fails_with_a_hint(tmp_path: Path, redis_url: str) -> None:
    gone = "postgresql://nobody:secret@127.0.0.1:1/gone"
    servers = {"HARNESS_DATABASE_URL": gone, "CELERY_BROKER_URL": redis_url}
    with running(tmp_path, configured=True, programs=1, **servers) as dev:
        assert dev.process.wait(60) == 1
    assert "omit --configured to use embedded servers" in dev.output


def test_variables_from_an_earlier_run_are_ignored(tmp_path: Path) -> None:
    """A signal during startup also stops the run cleanly."""
    gone_server = "postgresql://nobody@127.0.0.1:1/gone"
    with running(tmp_path, HARNESS_DATABASE_URL=gone_server, HARNESS_DEV_FOLDER=str(tmp_path / "data")) as dev:
        dev.wait_for(r"dev \| valkey +127\.0\.0\.1:\d+")
        dev.process.send_signal(signal.SIGTERM)
        assert dev.process.wait(40) == 0


@pytest.mark.slow
def test_addresses_come_first_and_a_second_signal_kills(tmp_path: Path) -> None:
    with running(tmp_path, programs=3) as dev:
        dev.wait_for("started; Ctrl-C stops all")
        dev.wait_for(r"worker \|.* ready\.")
        lines = [line.split("|")[0].strip() for line in dev.output.splitlines()]
        assert [name for name, _ in itertools.groupby(lines)][:3] == ["dev", "migrate", "dev"], dev.output
        reported = re.findall(r"dev \| (\w+) ", dev.output)
        assert reported == ["data", "postgres", "valkey", "worker", "beat", "shells"]
        environment = dev.environment()
        database = environment["HARNESS_DATABASE_URL"].replace("+psycopg2", "")
        run_sql(database, "CREATE TABLE kept (value text)")
        with closing(psycopg2.connect(database)) as connection, connection.cursor() as cursor:
            cursor.execute("LOCK TABLE kept")
            send(environment, "one")
            dev.wait_for(r"worker \|.* received")
            dev.process.send_signal(signal.SIGINT)
            dev.wait_for("stopping; press Ctrl-C again to kill the worker")
            dev.wait_for("Warm shutdown")
            dev.process.send_signal(signal.SIGINT)
            assert dev.process.wait(40) == 0, dev.output
        assert "killing worker: received a second signal" in dev.output
        assert dev.left_over() == []


def test_exited_worker_is_not_reported_as_ready(tmp_path: Path) -> None:
    run = supervisor.DevRun("no.such.app", tmp_path, 1, False, False, True)
    worker = run._celery("worker", "worker", mark=r" ready\.$")
    assert worker.ready.wait(60), "waiting for readiness ends when the program exits"
    worker.wait(10)
    assert "exited with status " in run._await(worker, worker.ready.is_set)
    worker.stop(hurry=lambda: True)
