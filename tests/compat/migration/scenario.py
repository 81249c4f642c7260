"""Exercise a release's workers, relay and commands against a database."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cached_property
from pathlib import Path
from typing import Any

import psycopg2
from celery import Celery

from harness.dev.process import ProcessTree
from tests.compat.migration.releases import APP, Release
from tests.rigs.forked import Forked
from tests.rigs.servers import run_sql
from tests.rigs.workers import ROOT, until

#: PostgreSQL errors that indicate a mismatch between code and schema.
_UNFIT = re.compile(
    r"^.*(?:ProgrammingError|IntegrityError|Undefined(?:Column|Table|Function|Object)|NotNullViolation|CheckViolation|"
    r"DatatypeMismatch|InsufficientPrivilege|permission denied|does not exist|null value in column).*$",
    re.MULTILINE,
)
ONCE = {"completes": "completes", "again": "completes", "fails_once": "fails_once", "loses_process": "loses_process"}
DEAD = {"never": "never", "by_hand": "waits_for_switch", "by_sweep": "waits_for_switch"}


class IncompatibleSchema(Exception):
    """A release does not work on this schema."""


class Deployment:
    """One release on one database and broker. Its processes connect to `url`, and the test to `admin`."""

    def __init__(
        self, release: Release, url: str, broker: str, folder: Path, *, admin: str = "", schema: str = "core"
    ) -> None:
        self.release, self.broker, self.schema, self.admin = release, broker, schema, admin or url
        self.log = folder / f"{release.name.replace(' ', '-')}.log"
        #: The length of the log that has been searched for schema errors.
        self._searched = 0
        self.environment = {
            "CELERY_BROKER_URL": broker,
            "HARNESS_DATABASE_URL": url,
            "ROLLOUT_SCHEMA": schema,
        }

    def prepare(self) -> None:
        """Create the application's tables."""
        run_sql(self.admin, "CREATE TABLE IF NOT EXISTS ledger (job_id text, task text, note text)")
        run_sql(self.admin, "CREATE TABLE IF NOT EXISTS switch (is_on bool)")

    @contextmanager
    def worker(self) -> Iterator[ProcessTree | Forked]:
        """Run a worker with its relay, and stop it with SIGTERM. Raise if it does not start or exit cleanly."""
        process = self._launch()
        try:
            until(lambda: " ready." in self.text() or process.poll() is not None, 240, "the worker is ready")
            if process.poll() is not None:
                raise IncompatibleSchema(self.text()[-1500:])
            yield process
            process.terminate()
            if (code := process.wait(120)) != 0:
                raise IncompatibleSchema(f"the worker ended with {code}: {self.text()[-1500:]}")
        finally:
            if process.poll() is None:
                process.kill()
            process.wait(10)

    def _launch(self) -> ProcessTree | Forked:
        command = ["-A", "rollout_app", "worker", "--loglevel=INFO", "--concurrency=1"]
        command += ["--without-gossip", "--without-mingle", f"--hostname={self.log.stem}@test"]
        environment, folder = self.release.environment(**self.environment), self.log.parent
        if self.release.tree == ROOT:  # the code that these tests have imported
            self.log.touch()
            return Forked(["--workdir", str(APP), *command], folder, environment, self.log)
        command = [sys.executable, "-m", "celery", *command]
        return ProcessTree(command, folder=folder, log=self.log, death_signal=signal.SIGKILL, env=environment)

    def text(self) -> str:
        return self.log.read_text(errors="replace")

    def send(self, *jobs: tuple[str, str]) -> None:
        """Send jobs by task name."""
        with Celery("producer", broker=self.broker, set_as_current=False) as producer:
            for job_id, task in jobs:
                producer.send_task(task, task_id=job_id, queue="rollout")

    def query(self, statement: str) -> list[Any]:
        """Run a query on a reused connection."""
        with self._connection.cursor() as cursor:
            cursor.execute(statement.replace("core.", f"{self.schema}."))
            return cursor.fetchall() if cursor.description else []

    @cached_property
    def _connection(self) -> psycopg2.extensions.connection:
        connection = psycopg2.connect(self.admin)
        connection.autocommit = True
        return connection

    def wait(self, what: str, statement: str, expected: object, seconds: float = 180) -> None:
        """Wait until a query returns `expected`. Fail immediately if the log shows a schema error."""

        def settled() -> bool:
            lines = self.text()[self._searched :]
            if unfit := _UNFIT.search(lines):
                raise IncompatibleSchema(f"{self.release.name}: {unfit[0]}")
            self._searched += lines.rfind("\n") + 1
            return dict(self.query(statement)) == expected

        try:
            until(settled, seconds)
        except AssertionError:
            seen = dict(self.query(statement))
            raise IncompatibleSchema(f"{what}: {seen}, expected {expected}; {self.text()[-1500:]}") from None

    @contextmanager
    def operator(self) -> Iterator[Callable[[str], Any]]:
        """Run operator commands with this release and return their output. Raises Broken."""
        if self.release.tree == ROOT:  # the code that these tests have imported
            yield from self._forked_operator()
            return
        with (
            (self.log.with_suffix(".operator")).open("w+") as errors,
            subprocess.Popen(
                [sys.executable, str(_OPERATE)],
                cwd=self.log.parent,
                env=self.release.environment(**self.environment),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=errors,
                text=True,
            ) as process,
        ):
            assert process.stdin is not None
            assert process.stdout is not None

            def step(name: str) -> Any:
                print(name, file=process.stdin, flush=True)
                if not (line := process.stdout.readline()):
                    raise IncompatibleSchema(Path(errors.name).read_text()[-1500:])
                return json.loads(line)

            yield step

    def _forked_operator(self) -> Iterator[Callable[[str], Any]]:
        steps, output, errors = (self.log.with_suffix(f".{name}") for name in ("steps", "printed", "operator"))
        os.mkfifo(steps)
        output.touch()
        errors.touch()
        environment = self.release.environment(**self.environment)
        process = Forked([str(_OPERATE), str(steps)], APP, environment, output, errors)
        taken = 0
        # Open read-write to avoid blocking on the other process, which may die before opening its end.
        with open(os.open(steps, os.O_RDWR), "w") as pipe:

            def step(name: str) -> Any:
                nonlocal taken
                print(name, file=pipe, flush=True)
                taken += 1
                until(lambda: output.read_text().count("\n") == taken or process.poll() is not None, 240, name)
                if output.read_text().count("\n") < taken:
                    raise IncompatibleSchema(errors.read_text()[-1500:])
                return json.loads(output.read_text().splitlines()[-1])

            try:
                yield step
            finally:
                process.kill()
                process.wait(10)


_OPERATE = Path(__file__).with_name("app") / "operate.py"
EFFECTS = "SELECT job_id, count(*) FROM ledger GROUP BY 1"
FENCES = "SELECT job_id, state FROM core.processed_jobs"
OPEN = "SELECT job_id, reason FROM core.dead_letters WHERE resolved_at IS NULL"
LETTERS = "SELECT job_id, status FROM core.dead_letters"
WAITING = "SELECT job_id, attempts FROM core.inbox"


def run_scenario(scene: Deployment, *, then: Sequence[Callable[[], object]] = ()) -> None:
    """Exercise completion, duplicates, retries, crashes, dead letters, discard, replay, sweep and prune.

    Repeat on the same worker after each step of `then`. Raise `IncompatibleSchema` on an unexpected outcome.
    """
    scene.prepare()
    with scene.operator() as operate, scene.worker():
        _run_round(scene, operate)
        for change in then:
            scene.query("TRUNCATE ledger, switch, core.dead_letters")
            change()
            _run_round(scene, operate)


def _run_round(scene: Deployment, operate: Callable[[str], Any]) -> None:
    scene.send(*(ONCE | DEAD).items(), ("again", "completes"))
    done, dead = dict.fromkeys(ONCE, "done"), dict.fromkeys(DEAD, "dead")
    scene.wait("the fences", FENCES, done | dead)
    scene.wait("the letters", OPEN, dict.fromkeys(DEAD, "permanent"))
    scene.query("INSERT INTO switch VALUES (true)")
    report = operate("letters")
    if report["swept"]["replayed"] != 1:
        raise IncompatibleSchema(f"the sweep: {report}")
    replayed = dict.fromkeys(("by_hand", "by_sweep"), "done")
    scene.wait("the fences after the replays", FENCES, done | replayed | {"never": "dead"})
    scene.wait("open letters", OPEN, {})
    scene.wait("the letters' ends", LETTERS, {"never": "discarded", "by_hand": "replayed", "by_sweep": "replayed"})
    scene.wait("the inbox", WAITING, {})
    scene.wait("the effects", EFFECTS, dict.fromkeys([*ONCE, *replayed], 1))
    if (pruned := operate("prune"))["fences"] != len(ONCE | DEAD):
        raise IncompatibleSchema(f"prune: {pruned}")
