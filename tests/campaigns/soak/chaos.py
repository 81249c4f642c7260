"""Inject faults one at a time, following a seeded schedule."""

from __future__ import annotations

import os
import random
import signal
import time
from collections import Counter
from collections.abc import Callable, Collection
from pathlib import Path

from tests.campaigns.soak.rig import Rig
from tests.jobs.enqueue.conftest import Shop
from tests.rigs.servers import Service
from tests.rigs.workers import Worker


class Chaos:
    """`step` injects one fault that is not in `skipped_faults`, and returns its name."""

    def __init__(self, rig: Rig, seed: int, skipped_faults: Collection[str] = ()) -> None:
        self.rig = rig
        self.rng = random.Random(f"chaos {seed}")
        self.operator = Shop(rig.database_url)
        self.done: Counter[str] = Counter()
        self._faults: list[tuple[Callable[[], None], int]] = [
            (self.kill_child, 20),
            (self.kill_worker, 8),
            (self.kill_parent, 3),
            (self.kill_sidecars, 12),
            (self.deploy, 6),
            (self.freeze, 4),
            (self.cut_database, 10),
            (self.cut_broker, 10),
            (self.lose_commit_response, 8),
            (self.restart_database, 4),
            (self.restart_broker, 4),
            (self.replay, 6),
        ]
        self._faults = [(fault, weight) for fault, weight in self._faults if fault.__name__ not in skipped_faults]

    def step(self) -> str:
        faults, weights = zip(*self._faults, strict=True)
        fault = self.rng.choices(faults, weights)[0]
        fault()
        self.done[fault.__name__] += 1
        self.rig.revive()
        return str(fault.__name__)

    def close(self) -> None:
        self.operator.close()

    def kill_child(self) -> None:
        worker = self._worker()
        pool = [pid for pid in worker.children() if pid not in self._sidecars(worker)]
        if pool:
            _kill(self.rng.choice(sorted(pool)))

    def kill_sidecars(self) -> None:
        """Kill a worker's relay, its receiver or both."""
        sidecars = self._sidecars(self._worker())
        for pid in self.rng.sample(sidecars, self.rng.randint(min(1, len(sidecars)), len(sidecars))):
            _kill(pid)

    def kill_worker(self) -> None:
        self._worker().kill()

    def kill_parent(self) -> None:
        """Kill only the main process. Its children must notice by themselves."""
        worker = self._worker()
        assert worker.process is not None
        _kill(worker.process.pid)
        time.sleep(1)

    def deploy(self) -> None:
        worker = self._worker()
        worker.terminate()
        time.sleep(self.rng.uniform(0, 3))
        worker.stop()

    def freeze(self) -> None:
        """Suspend a worker, possibly past Redis's visibility timeout so that others get its jobs, then resume it."""
        worker = self._worker()
        assert worker.process is not None
        os.killpg(worker.process.pid, signal.SIGSTOP)
        time.sleep(self.rng.uniform(1, 6))
        os.killpg(worker.process.pid, signal.SIGCONT)

    def cut_database(self) -> None:
        self.rig.database_proxy.cut_all()

    def cut_broker(self) -> None:
        self.rig.broker_proxy.cut_all()

    def lose_commit_response(self) -> None:
        words = self.rng.choice(("INTO ledger", "INTO core.inbox", "INTO core.dead_letters", "core.inbox"))
        self.rig.database_proxy.cut(words, forward=self.rng.random() < 0.5)

    def restart_database(self) -> None:
        self._restart(self.rig.postgres)

    def restart_broker(self) -> None:
        assert self.rig.server is not None, "a shared broker cannot be restarted"
        self._restart(self.rig.server)

    def replay(self) -> None:
        """Replay up to five open dead letters, including ones that cannot succeed."""
        from harness.admin.replay import replay_many

        here = self.operator.harness
        ids = [row.id for row in self.rig.state.sql("SELECT id FROM core.dead_letters WHERE resolved_at IS NULL")]
        self.rng.shuffle(ids)
        replay_many(here.database, here.store, "tests", ids[:5], "operator", here.events)

    def _restart(self, service: Service) -> None:
        self.rig.restart(service, kill=self.rng.random() < 0.5, downtime=self.rng.uniform(0.2, 4))

    def _worker(self) -> Worker:
        return self.rng.choice(self.rig.workers)

    def _sidecars(self, worker: Worker) -> list[int]:
        return [pid for pid in worker.children() if _is_sidecar(pid)]


def _is_sidecar(pid: int) -> bool:
    """Return whether the process is a sidecar. Only pool processes catch SIGUSR1, for the soft time limit."""
    try:
        status = Path(f"/proc/{pid}/status").read_text()
    except OSError:
        return False
    caught = next(int(line.split()[1], 16) for line in status.splitlines() if line.startswith("SigCgt:"))
    return not caught & (1 << (signal.SIGUSR1 - 1))


def _kill(pid: int) -> None:
    try:
        os.kill(pid, signal.SIGKILL)
    except ProcessLookupError:
        pass
