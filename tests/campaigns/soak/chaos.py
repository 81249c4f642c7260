"""Inject faults one at a time, following a seeded schedule."""

from __future__ import annotations

import os
import random
import signal
import time
from collections import Counter
from collections.abc import Callable, Collection
from pathlib import Path

from tests.campaigns.runner.fleet import kill, kill_one
from tests.campaigns.soak.rig import SoakRig
from tests.rigs.workers import Worker


class Chaos:
    """`step` injects one fault that is not in `skipped_faults`, and returns its name."""

    def __init__(self, rig: SoakRig, skipped_faults: Collection[str] = ()) -> None:
        self.rig = rig
        self.rng = random.Random(f"chaos {rig.run.seed}")
        self.done: Counter[str] = Counter()
        weighted: list[tuple[Callable[[], None], int]] = [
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
        possible = {"cut_broker": rig.broker_proxy, "restart_broker": rig.broker.server}
        skipped = {*skipped_faults, *(name for name, target in possible.items() if target is None)}
        #: The weight of each fault, by the name of its method.
        self.faults = {fault.__name__: weight for fault, weight in weighted if fault.__name__ not in skipped}

    def step(self) -> str:
        [name] = self.rng.choices([*self.faults], [*self.faults.values()])
        getattr(self, name)()
        self.done[name] += 1
        self.rig.workers.revive()
        return name

    def kill_child(self) -> None:
        worker = self._worker()
        kill_one({*worker.children()} - {*self._sidecars(worker)}, self.rng)

    def kill_sidecars(self) -> None:
        """Kill a worker's relay, its receiver or both."""
        sidecars = self._sidecars(self._worker())
        for pid in self.rng.sample(sidecars, self.rng.randint(min(1, len(sidecars)), len(sidecars))):
            kill(pid)

    def kill_worker(self) -> None:
        self._worker().kill()

    def kill_parent(self) -> None:
        """Kill only the main process. Its children must notice by themselves."""
        worker = self._worker()
        assert worker.process is not None
        kill(worker.process.pid)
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
        assert self.rig.broker_proxy is not None
        self.rig.broker_proxy.cut_all()

    def lose_commit_response(self) -> None:
        words = self.rng.choice(("INTO ledger", "INTO core.inbox", "INTO core.dead_letters", "core.inbox"))
        self.rig.database_proxy.cut(words, forward=self.rng.random() < 0.5)

    def restart_database(self) -> None:
        self._restart(self.rig.restart_database)

    def restart_broker(self) -> None:
        self._restart(self.rig.restart_broker)

    def replay(self) -> None:
        """Replay up to five open dead letters, including ones that cannot succeed."""
        ids = [row.id for row in self.rig.state.sql("SELECT id FROM core.dead_letters WHERE resolved_at IS NULL")]
        self.rng.shuffle(ids)
        self.rig.replay(ids[:5])

    def _restart(self, restart: Callable[..., None]) -> None:
        restart(kill=self.rng.random() < 0.5, downtime=self.rng.uniform(0.2, 4))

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
