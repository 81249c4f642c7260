"""Restart servers under the soak's load, then account for every job. The rig restarts no worker and resends nothing."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import NamedTuple

from tests.campaigns.runner.command import Report, Run
from tests.campaigns.soak.rig import ForkedSoakWorker, SoakRig
from tests.rigs.workers import until

#: Tasks that must each take effect after every restart: direct, ordered, external and ingested.
KINDS = ("credit", "keyed", "outside", "taken")
#: Seconds within which they must do so.
RESUME_TIMEOUT = 90.0


class Restart(NamedTuple):
    """Stop `server` ("database" or "broker"), with SIGKILL if `kill` is set, for `downtime` seconds."""

    server: str
    kill: bool = True
    downtime: float = 1.0

    def __str__(self) -> str:
        return f"{self.server} {'killed' if self.kill else 'stopped'}, down for {self.downtime:g} s"


def restarts(run: Run, plan: Sequence[Restart], *, rate: float = 8.0, load: float = 3.0, min_jobs: int = 0) -> Report:
    """Run `plan`, with `load` seconds of work before each restart.

    The producer sends `rate` jobs per second until at least `min_jobs` may have been accepted. On a volatile broker,
    jobs that are not in the inbox may be lost. A broker without a server of its own restarts with the database.
    """
    with SoakRig(run, ForkedSoakWorker) as rig:
        rig.start(rate)
        for restart in plan:
            time.sleep(load)
            is_broker = restart.server == "broker" and rig.broker.server is not None
            (rig.restart_broker if is_broker else rig.restart_database)(kill=restart.kill, downtime=restart.downtime)
            run.log(f"{restart}: each kind of job has an effect again after {_time_resumption(rig):.1f} s")
            if is_broker and rig.broker.is_volatile:
                rig.history.mark_unknown()
        report = rig.finish(min_jobs)
    return Report({"times": len(plan)} | report.counts, report.findings | {"dead_workers": rig.dead_workers})


def _time_resumption(rig: SoakRig) -> float:
    began = time.monotonic()
    last = rig.state.sql("SELECT coalesce(max(id), 0) FROM ledger")[0][0]

    def resumed() -> bool:
        rows = rig.state.sql("SELECT DISTINCT task FROM ledger WHERE id > :last", last=last)
        return {row.task for row in rows} >= {*KINDS}

    until(resumed, RESUME_TIMEOUT, f"{KINDS} have effects again")
    return time.monotonic() - began
