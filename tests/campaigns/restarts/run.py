"""Restart servers under the soak's load, then account for every job. The rig restarts no worker and resends nothing."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from tests.campaigns.soak import traces
from tests.campaigns.soak.history import History
from tests.campaigns.soak.ledger import Findings, check
from tests.campaigns.soak.producer import Producer
from tests.campaigns.soak.rig import ForkedSoakWorker, Rig
from tests.campaigns.soak.run import check_broker_empty, replay_all, settle
from tests.campaigns.soak.traces import TraceReport
from tests.rigs.servers import Servers, Service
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


@dataclass
class RestartReport:
    """A run's results. `resumed` holds the seconds after each restart until every task had an effect again."""

    findings: Findings
    traces: TraceReport
    forgotten: int
    #: The log tail of each worker that died.
    dead: list[str]
    resumed: list[float] = field(default_factory=list)

    @property
    def good(self) -> bool:
        return self.findings.good and not self.traces.mismatches and not self.dead


def restarts(
    servers: Servers,
    kind: str,
    folder: Path,
    plan: Sequence[Restart],
    *,
    seed: int,
    rate: float = 8.0,
    load: float = 3.0,
    min_jobs: int = 0,
    volatile: bool = False,
    report: Callable[[str], None] = lambda line: None,
) -> RestartReport:
    """Run `plan`, with `load` seconds of work before each restart. It starts servers, so call it on the main thread.

    The producer sends `rate` jobs per second until at least `min_jobs` may have been accepted. With `volatile`, Redis
    has no persistence, so jobs that are not in the inbox may be lost.
    """
    rig = Rig(servers, kind, folder, volatile=volatile, make=ForkedSoakWorker)
    history = History(folder / "history.jsonl")
    over = threading.Event()
    resumed: list[float] = []
    try:
        rig.start()
        producer = Producer(rig.broker_proxy.url, rig.database_proxy.url, history, seed, rate)
        thread = threading.Thread(target=producer.run, args=(over,), name="producer")
        thread.start()
        try:
            for restart in plan:
                time.sleep(load)
                resumed.append(_restart(rig, restart))
                if volatile and restart.server == "broker":
                    history.mark_unknown()
                report(f"{restart}: each kind of job has an effect again after {resumed[-1]:.1f} s")
            until(lambda: history.taken() >= min_jobs, 120, f"{min_jobs} jobs are accepted")
        finally:
            over.set()
            thread.join()
            producer.close()
        settle(rig, history, report)
        replay_all(rig, report)
        settle(rig, history, report)
        findings = check(history, rig.state)
        check_broker_empty(rig, findings)
        kinds = {entry.job: entry.kind for entry in history.entries.values()}
        checked = traces.check(traces.traces(rig.state), kinds)
        forgotten = findings.ends["nothing, was unknown"]
        return RestartReport(findings, checked, forgotten, rig.ended, resumed)
    finally:
        history.close()
        rig.close()


def _restart(rig: Rig, restart: Restart) -> float:
    service: Service | None = rig.postgres if restart.server == "database" else rig.server
    assert service is not None
    rig.restart(service, kill=restart.kill, downtime=restart.downtime)
    began = time.monotonic()
    last = rig.state.sql("SELECT coalesce(max(id), 0) FROM ledger")[0][0]

    def resumed() -> bool:
        rows = rig.state.sql("SELECT DISTINCT task FROM ledger WHERE id > :last", last=last)
        return {row.task for row in rows} >= {*KINDS}

    until(resumed, RESUME_TIMEOUT, f"{KINDS} have effects again")
    return time.monotonic() - began
