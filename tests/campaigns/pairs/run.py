"""Give each stack its servers, workers and driver, and have the oracle judge what happened."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

from sqlalchemy import make_url

from tests.campaigns.pairs import journal, oracle
from tests.campaigns.pairs.case import BULK, URGENT, Case, Stack, write_plan
from tests.campaigns.pairs.plan import Plan
from tests.campaigns.runner.command import Report, Run
from tests.campaigns.runner.rig import Rig
from tests.compat.migration.releases import Release, released
from tests.rigs.forked import Forked
from tests.rigs.servers import run_sql
from tests.rigs.workers import ROOT, Worker

#: Server connections of PgBouncer: fewer than a worker has processes.
POOLER_SIZE = 2
#: The most cases on one worker. More would only make its queue longer.
MOST_CASES = 60
_ROLE = "CREATE ROLE workers SUPERUSER LOGIN PASSWORD 'workers'"
_CONNECTIONS = "SELECT concat(application_name, ': ', left(query, 60)) FROM pg_stat_activity WHERE usename = 'workers'"


def check_out(revision: str, folder: Path) -> Release:
    """Extract a Git revision, with the current tests in place of its own."""
    release = released(revision, folder)
    shutil.rmtree(release.tree / "tests")
    (release.tree / "tests").symlink_to(ROOT / "tests")
    return release


def _spawn(arguments: list[str], environment: dict[str, str], log: Path, tree: Path) -> subprocess.Popen[bytes]:
    with log.open("ab") as out:
        return subprocess.Popen(
            [sys.executable, *arguments],
            cwd=tree,
            env=environment | {"PYTHONPATH": str(tree)},
            stdout=out,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )


class PairsWorker(Worker):
    app = "tests.campaigns.pairs.app"
    tree = ROOT

    def _process(self, arguments: list[str]) -> subprocess.Popen[bytes] | Forked:
        if self.tree == ROOT and "gevent" not in self.options:  # gevent must patch before anything is imported
            return Forked(arguments, ROOT, self.environment, self.log)
        return _spawn(["-m", "celery", *arguments], self.environment, self.log, self.tree)


class Lane:
    """The run of one stack. `play` yields whenever it waits, so that several lanes share the main thread."""

    def __init__(self, run: Run, stack: Stack, cases: list[Case], release: Release | None) -> None:
        self.rig = Rig(run, private_broker=False, max_connections="300")
        self.stack, self.cases, self.release, self.folder = stack, cases, release, run.folder
        self.tree = release.tree if release else ROOT
        self.findings: list[tuple[str, str]] = []
        self.sends = 0
        self._recent, self._connections = deque[list[str]](maxlen=4), list[str]()

    def play(self) -> Iterator[None]:
        with self.rig:
            self._add_workers()
            yield from self._start_workers(URGENT)
            driver = self._start_driver()
            flags = self.folder / "flags"

            def is_asked(*names: str) -> bool:
                self._count_connections()
                return any((flags / name).exists() for name in names) or driver.poll() is not None

            yield from self._until(lambda: is_asked("restart", "finished"), 3600)
            if (flags / "restart").exists():
                yield from self._stop_workers()
                yield from self._start_workers(f"{URGENT},{BULK}")
                (flags / "restarted").touch()
                yield from self._until(lambda: is_asked("finished"), 3600)
            yield from self._stop_workers()
            (flags / "stopped").touch()
            yield from self._until(lambda: driver.poll() is not None, 300)
            assert driver.poll() == 0, (self.folder / "driver.log").read_text()[-3000:]
            yield from self._judge()

    def _add_workers(self) -> None:
        rig, servers = self.rig, self.rig.run.servers
        (self.folder / "flags").mkdir(parents=True)
        (self.folder / "runs.jsonl").touch()
        write_plan(self.folder, self.stack, self.cases)
        if self.release:
            run_sql(rig.database, "DROP SCHEMA core CASCADE")
            self.release.migrate(rig.database)
        rig.state.sql(_ROLE)
        url = make_url(rig.database).set(username="workers", password="workers").render_as_string(hide_password=False)
        if self.stack.pooler == "pgbouncer":
            pooler = servers.own_pgbouncer(url, POOLER_SIZE)
            rig.callback(servers.discard, pooler)
            url = pooler.url
        environment = {journal.VARIABLE: str(self.folder), "PYTHONWARNINGS": "ignore"}
        if self.stack.adapter == "django":
            environment["DJANGO_SETTINGS_MODULE"] = "tests.campaigns.pairs.django_settings"
        settings = {"result_backend": servers.redis_url(), **rig.broker.settings}
        for _ in range(self.stack.workers):
            worker = rig.add_worker(
                PairsWorker,
                rig.broker.url,
                url,
                concurrency=self.stack.concurrency,
                environment=environment,
                **settings,
            )
            worker.tree = self.tree

    def _start_workers(self, queues: str) -> Iterator[None]:
        for worker in self.rig.workers:
            worker.options = ["-P", self.stack.pool, "-Q", queues]
        for worker in self.rig.workers.revive():
            yield from self._until(lambda worker=worker: worker.has_logged(" ready.") or not worker.alive, 240)
            assert worker.alive, worker.text()[-3000:]

    def _stop_workers(self) -> Iterator[None]:
        for worker in self.rig.workers:
            if not worker.alive:
                self.findings.append(("error", f"a worker has exited, see {worker.log}"))
            worker.terminate()
        (self.folder / "flags" / "stopping").touch()
        if not (yield from self._until(lambda: not any(worker.alive for worker in self.rig.workers), 60)):
            self.findings.append(("stuck", "a worker did not stop within a minute of SIGTERM"))
            for worker in self.rig.workers:
                if worker.alive:
                    self.findings.append(("stuck", f"its children are {worker.children()}, see {worker.log}"))
                    os.kill(worker.process.pid, signal.SIGUSR1)  # which logs its stacks
            yield from self._until(lambda: False, 2)
        self.rig.workers.close()

    def _start_driver(self) -> subprocess.Popen[bytes] | Forked:
        environment = self.rig.workers[0].environment | {"HARNESS_DATABASE_URL": self.rig.database}
        script, log = os.fspath(Path("tests/campaigns/pairs/driver.py")), self.folder / "driver.log"
        driver = (
            _spawn([script], environment, log, self.tree) if self.release else Forked([script], ROOT, environment, log)
        )
        self.rig.callback(driver.wait, 10)
        self.rig.callback(driver.kill)
        return driver

    def _count_connections(self) -> None:
        """Keep the highest count that lasted for several samples, since a closed connection lingers for a moment."""
        self._recent.append(sorted(row[0] for row in self.rig.state.sql(_CONNECTIONS)))
        self._connections = max(self._connections, min(self._recent, key=len), key=len)

    def _until(self, condition: Callable[[], Any], seconds: float) -> Any:
        deadline = time.monotonic() + seconds
        while not (value := condition()) and time.monotonic() < deadline:
            yield
        return value

    def _judge(self) -> Iterator[None]:
        path = self.folder / "seen.json"
        seen = json.loads(path.read_text()) | {"connections": self._connections}
        seen["lacked_queue"] = any(f"has no queue {BULK!r}" in worker.text() for worker in self.rig.workers)
        queues = {send["queue"] for case in seen["cases"].values() for send in case["sends"]}
        # The workers have stopped, but RabbitMQ's count of unacknowledged messages is a few seconds old.
        yield from self._until(lambda: not any(map(self.rig.broker.count, queues)), 30)
        seen["messages"] = {queue: self.rig.broker.count(queue) for queue in queues}
        path.write_text(json.dumps(seen, indent=1))
        self.sends = sum(len(case["sends"]) for case in seen["cases"].values())
        self.findings += oracle.judge(self.stack, self.cases, seen)
        (self.folder / "findings.txt").write_text("".join(f"{kind}: {text}\n" for kind, text in self.findings))


def pairs(run: Run, plan: Plan, *, revision: str | None = None, parallel: int = 2) -> Report:
    """Run every case of the plan, on `parallel` stacks at a time, with the current code or a Git revision."""
    release = check_out(revision, run.folder) if revision else None
    report = Report({"stacks": len(plan), "cases": 0, "sends": 0}, {promise: [] for promise in oracle.PROMISES})
    waiting = deque(
        Lane(replace(run, folder=run.folder / f"{stack}-{part}"), stack, cases[part::parts], release)
        for stack, cases in plan.items()
        for parts in [-(-len(cases) // MOST_CASES)]
        for part in range(parts)
    )
    playing: dict[Lane, Any] = {}
    try:
        while waiting or playing:
            if waiting and len(playing) < parallel:
                lane = waiting.popleft()
                playing[lane] = lane.play()
            for lane, steps in list(playing.items()):
                if next(steps, StopIteration) is StopIteration:
                    del playing[lane]
                    _add_to_report(lane, report, run.log)
            time.sleep(0.2)
    finally:
        for steps in playing.values():
            steps.close()
    return report


def _add_to_report(lane: Lane, report: Report, log: Callable[[str], None]) -> None:
    log(f"{lane.folder.name}: {len(lane.cases)} cases, {lane.sends} sends, {len(lane.findings)} findings")
    report.counts["cases"] += len(lane.cases)
    report.counts["sends"] += lane.sends
    for promise, finding in lane.findings:
        report.findings[promise].append(f"{lane.folder.name} {finding}")
