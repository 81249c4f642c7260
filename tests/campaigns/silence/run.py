"""Run one worker, with its relay and watch, behind a proxy that goes silent, and check the guides' promises."""

from __future__ import annotations

import itertools
import os
import random
import re
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

from celery import Celery

from harness import Harness
from tests.campaigns.runner.brokers import get_broker
from tests.campaigns.runner.command import Report, Run
from tests.rigs.forked import Forked
from tests.rigs.silent_proxy import Link, SilentProxy
from tests.rigs.workers import State, Worker, until

HERE = Path(__file__).parent
#: `harness_run_lease`, in seconds.
LEASE = 4.0
#: Seconds after the network's return within which work must resume. Most are for a loaded machine.
RESUMES_WITHIN = 60.0
#: The most seconds for which a second worker gets to take over during a long silence.
TAKEOVER = 30.0
#: In place of a transaction's name, the connections that listen for notifications.
LISTENER = "listener"
#: A transaction that the watch process repeats every 15 seconds, even when it is idle.
WATCH = "alerts_health"


@dataclass(frozen=True)
class Fault:
    """`scope` is one connection, the open ones, or new ones too. Unless they `return`, those stay silent for good."""

    scope: Literal["one", "open", "all"]
    outlasts_lease: bool
    returns: bool


FAULTS = {
    "blip": Fault("one", outlasts_lease=False, returns=True),
    "short-partition": Fault("all", outlasts_lease=False, returns=True),
    "long-partition": Fault("all", outlasts_lease=True, returns=True),
    "dead-connection": Fault("one", outlasts_lease=False, returns=False),
    "hung-proxy": Fault("open", outlasts_lease=False, returns=False),
    "replaced-proxy": Fault("all", outlasts_lease=True, returns=False),
}


@dataclass(frozen=True)
class Case:
    """A fault that begins just before or after the server receives a transaction's COMMIT."""

    transaction: str
    when: Literal["before", "after"]
    fault: str

    def __str__(self) -> str:
        return f"{self.fault} {self.when} {self.transaction}"


class SilenceWorker(Worker):
    app = "silence_app"
    #: The source tree of another release to run.
    tree: Path | None = None

    def _process(self, arguments: list[str]) -> Any:
        if self.tree is None:
            return Forked(arguments, HERE, self.environment, self.log)
        with self.log.open("ab") as out:
            command = [sys.executable, "-m", "celery", *arguments]
            environment = self.environment | {"PYTHONPATH": str(self.tree)}
            return subprocess.Popen(command, cwd=HERE, env=environment, stdout=out, stderr=out, start_new_session=True)


class Scene:
    """A new database and broker, a producer, and a worker that reaches the database through the proxy."""

    def __init__(self, run: Run, folder: Path, tree: Path | None, stack: ExitStack) -> None:
        self.folder = folder
        self._tree = tree
        self._stack = stack
        for name in ("armed", "ports", "seen"):
            (folder / name).mkdir(parents=True)
        self.url = run.servers.databases().make()
        stack.callback(run.servers.databases().drop, self.url)
        self.broker = stack.enter_context(closing(get_broker(run.broker)(run.servers).use(self.url)))
        self.state = stack.enter_context(closing(State(self.url)))
        self.proxy = stack.enter_context(closing(SilentProxy(self.url)))
        self.app = stack.enter_context(Celery("tests", broker=self.broker.url, set_as_current=False))
        self.app.conf.task_default_queue = "jobs"
        stack.callback(Harness(self.app, database_url=self.url, service="tests").close)
        #: The task and number of planned failures of each ID.
        self.sent: dict[str, tuple[str, int]] = {}
        self.worker = self.start("worker", self.proxy.url)

    def start(self, name: str, url: str) -> Worker:
        environment = {"DIRECT_URL": self.url, "SILENCE_FOLDER": str(self.folder), "SILENCE_LEASE": str(LEASE)}
        environment["PYTHONPATH"] = os.pathsep.join([str(HERE.parents[2]), str(HERE)])  # for new sidecars
        worker = SilenceWorker(self.broker.url, url, self.folder / f"{name}.log", environment=environment)
        worker.tree = self._tree
        self._stack.callback(worker.end)
        return worker.start()

    def send(self) -> None:
        for task, failures in (("early", 0), ("late", 0), ("job", 0), ("job", 1)):
            self.sent[self.app.send_task(task, [failures] if failures else []).id] = task, failures

    def list_unfinished(self) -> list[str]:
        rows = self.state.sql("SELECT job_id FROM ledger UNION SELECT job_id FROM core.dead_letters")
        return sorted(self.sent.keys() - {row.job_id for row in rows})

    def is_drained(self) -> bool:
        return not self.state.sql("SELECT FROM core.inbox")

    def list_seen(self) -> list[str]:
        return sorted(file.name for file in (self.folder / "seen").iterdir())

    def forget_seen(self) -> None:
        for name in self.list_seen():
            (self.folder / "seen" / name).unlink()


@contextmanager
def open_scene(run: Run, name: str, tree: Path | None) -> Iterator[Scene]:
    with ExitStack() as stack:
        yield Scene(run, run.folder / name.replace(" ", "-"), tree, stack)


def list_cases(run: Run, tree: Path | None = None, only: str = "") -> list[Case]:
    """Return the cases that match `only`, in a seeded order. A run without faults finds the transactions."""
    with open_scene(run, "discovery", tree) as scene:
        scene.forget_seen()
        began = time.monotonic()
        while time.monotonic() - began < 2 * LEASE:
            scene.send()
            until(lambda: not scene.list_unfinished(), RESUMES_WITHIN)
            time.sleep(1)
        names = scene.list_seen()
    cases = [Case(*each) for each in itertools.product(names, ("before", "after"), FAULTS)]  # type: ignore[arg-type]
    cases += [Case(LISTENER, "before", name) for name, fault in FAULTS.items() if fault.scope == "one"]
    random.Random(run.seed).shuffle(cases)
    return [case for case in cases if re.search(only, str(case))]


def run_cases(run: Run, cases: Sequence[Case], tree: Path | None = None) -> Report:
    """Run each case on a new worker."""
    report = Report({"cases": 0, "not reached": 0, "slowest recovery": 0.0})
    for case in cases:
        with open_scene(run, str(case), tree) as scene:
            if not _inject(scene, case):
                report.counts["not reached"] += 1
                run.log(f"{case}: not reached")
                continue
            began = time.monotonic()
            broken = [*_check_recovery(scene), *_check_ledger(scene)]
        seconds = time.monotonic() - began
        report.counts["cases"] += 1
        report.counts["slowest recovery"] = max(report.counts["slowest recovery"], seconds)
        run.log(f"{case}: {', '.join(broken) or 'passed'} ({seconds:.0f} s)")
        for promise in broken:
            report.findings.setdefault(promise, []).append(str(case))
    return report


def _inject(scene: Scene, case: Case) -> bool:
    """Silence the network and end the fault. Return False if the transaction did not occur."""
    fault = FAULTS[case.fault]
    proxy = scene.proxy
    if not (_silence_listeners(scene) if case.transaction == LISTENER else _silence_at_commit(scene, case)):
        return False
    if fault.outlasts_lease:
        other = scene.start("other", scene.url)
        time.sleep(1.5 * LEASE)
        _becomes(scene.is_drained, TAKEOVER)
        other.stop()
    else:
        time.sleep(LEASE / 4)
    if fault.returns:
        proxy.resume()
    proxy.accepting.set()
    return True


def _silence_listeners(scene: Scene) -> bool:
    links = _becomes(lambda: [link for link in scene.proxy.links.copy() if link.is_listening], RESUMES_WITHIN)
    for link in links or ():
        link.shut()
    return bool(links)


def _silence_at_commit(scene: Scene, case: Case) -> bool:
    scope = FAULTS[case.fault].scope
    fired = threading.Event()

    def on_request(link: Link, data: bytes) -> bool:
        if fired.is_set() or not (scene.folder / "ports" / str(link.port)).exists():
            return False
        if scope == "all":
            scene.proxy.accepting.clear()
        if scope != "one":
            scene.proxy.shut_open_links()
        link.shut()
        fired.set()
        return case.when == "after"

    scene.proxy.on_request = on_request
    (scene.folder / "armed" / case.transaction).touch()
    for _ in range(10):
        scene.send()
        if fired.wait(3):
            return True
    return False


def _check_recovery(scene: Scene) -> Iterator[str]:
    scene.forget_seen()
    scene.send()
    deadline = time.monotonic() + RESUMES_WITHIN
    promises: dict[str, Callable[[], object]] = {
        "work did not resume": lambda: not scene.list_unfinished() and scene.is_drained(),
        "no answer to ping": lambda: scene.app.control.ping(timeout=3, limit=1),
        "the watch did not resume": lambda: WATCH in scene.list_seen(),
    }
    for promise, is_kept in promises.items():
        if not _becomes(is_kept, deadline - time.monotonic()):
            yield promise


def _check_ledger(scene: Scene) -> set[str]:
    scene.worker.stop()  # so that a second run has ended
    broken = set()
    for task_id, (task, failures) in scene.sent.items():
        notes = [row.note for row in scene.state.sql("SELECT note FROM ledger WHERE job_id = :id", id=task_id)]
        if len(notes) > 1 and task != "late":
            broken.add(f"{'a job' if task == 'job' else 'an at-most-once task'} ran twice")
        if task == "job" and notes and notes[0] != str(failures + 1):
            broken.add("a job's attempts were miscounted")
        if scene.state.letter(task_id):  # the server has not restarted, so every doubt can be resolved
            broken.add("a needless dead letter")
    return broken


def _becomes(condition: Callable[[], Any], seconds: float) -> Any:
    with suppress(AssertionError):
        return until(condition, seconds)
    return None
