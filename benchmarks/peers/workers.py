"""The worker processes of the other projects, started in their environment, and the means to give them work."""

import os
import signal
import subprocess
import time

from benchmarks.processes import PEERS, ROOT
from benchmarks.servers import Stage
from benchmarks.variants import Contender
from harness.dev.process import ProcessTree, ServiceError

#: What starts one process that works, but for dramatiq, which starts as many as it is told.
COMMANDS = {
    "dramatiq": "-m dramatiq --threads 1 --processes {processes} benchmarks.peers.dramatiq",
    "procrastinate": "-m procrastinate --app benchmarks.peers.procrastinate.app worker --concurrency 10",
    "pgqueuer": "-m pgqueuer run benchmarks.peers.pgqueuer:main",
    "dbos": "-m benchmarks.peers.dbos work",
}
#: Whether a queue in PostgreSQL has noted the end of all its jobs.
IDLE = {
    "procrastinate": "SELECT NOT EXISTS (SELECT FROM procrastinate_jobs WHERE status IN ('todo', 'doing'))",
    "pgqueuer": "SELECT NOT EXISTS (SELECT FROM pgqueuer)",
    "dbos": "SELECT NOT EXISTS (SELECT FROM dbos.workflow_status WHERE status IN ('ENQUEUED', 'PENDING'))",
}


def version(package: str) -> str:
    """What is installed in the environment of the other projects."""
    code = f"import importlib.metadata as found; print(found.version({package!r}))"
    return subprocess.run([PEERS, "-c", code], capture_output=True, text=True, check=True).stdout.strip()


class Peer(Contender):
    """Another project's workers. They are suspended while a backlog is sent, since not every project can pause."""

    def __init__(self, name: str, stage: Stage, processes: int) -> None:
        super().__init__(name, stage)
        self._ask("install")
        command = [str(PEERS), *COMMANDS[name].format(processes=processes).split()]
        self._commands = [command] * (1 if name == "dramatiq" else processes)
        self._running: dict[int, ProcessTree] = {}
        self.start()

    def start(self) -> None:
        """Start what does not run, as a supervisor does."""
        for number, command in enumerate(self._commands):
            if number not in self._running or self._running[number].poll() is not None:
                env = os.environ | {"BENCH_PROCESS": str(number)}
                self._running[number] = ProcessTree(command, folder=ROOT, log=self.log, env=env)

    def restart(self) -> None:
        """A warm shutdown, and new processes, as at a deploy."""
        self.stop()
        self.start()

    def stop(self) -> None:
        """A warm shutdown; SIGKILL after 15 s."""
        self._signal(signal.SIGCONT)
        for process in self._running.values():
            process.end(15)

    def pids(self) -> list[int]:
        return [process.pid for process in self._running.values()]

    def send(self, jobs: int) -> None:
        self._signal(signal.SIGSTOP)
        self._ask("send", str(jobs))

    def accident(self, kind: str, number: int) -> None:
        """Send a job that meets an accident: see `benchmarks.apps.accidents`."""
        self._ask("accident", kind, str(number))

    def consume(self, on: bool) -> None:
        # Idle workers keep running: a long suspension would expire their heartbeats.
        self._signal(signal.SIGCONT)
        deadline = time.monotonic() + 30
        while not on and self.name in IDLE and not self.sql.value(IDLE[self.name]) and time.monotonic() < deadline:
            time.sleep(0.05)
        if not on and self.name == "dbos":  # it has no heartbeat, and its polling would slow the others
            self._signal(signal.SIGSTOP)

    def _signal(self, number: signal.Signals) -> None:
        for process in self._running.values():
            if process.poll() is None:
                os.killpg(process.pid, number)

    def _ask(self, *words: str) -> None:
        """Have the project's own producer do it."""
        command = [str(PEERS), "-m", f"benchmarks.peers.{self.name}", *words]
        done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=120, check=False)
        if done.returncode:
            raise ServiceError(
                f"{self.name} {words[0]} has ended with status {done.returncode}:\n{done.stderr[-2000:]}"
            )
