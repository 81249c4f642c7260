"""Run one soak: apply load and faults, let the jobs drain and check the ledger."""

from __future__ import annotations

import random
import time
from collections.abc import Collection

from tests.campaigns.runner.command import Report, Run
from tests.campaigns.soak.chaos import Chaos
from tests.campaigns.soak.rig import SoakRig, SoakWorker
from tests.rigs.workers import Worker


def soak(
    run: Run,
    *,
    seconds: float,
    rate: float = 5.0,
    min_jobs: int = 0,
    min_faults: int = 0,
    skipped_faults: Collection[str] = (),
    make: type[Worker] = SoakWorker,
) -> Report:
    """Send `rate` jobs per second to workers of the class `make`, and inject faults for `seconds`.

    Even on a slow machine, it continues until `min_jobs` jobs may have been accepted and `min_faults` faults have been
    injected.
    """
    with SoakRig(run, make, private_broker="restart_broker" not in skipped_faults) as rig:
        rig.start(rate)
        chaos, rng, began = Chaos(rig, skipped_faults), random.Random(f"pauses {run.seed}"), time.monotonic()
        while (passed := time.monotonic() - began) < seconds or chaos.done.total() < min_faults:
            time.sleep(min(rng.uniform(0.2, 3.0), max(seconds - passed, 0.0)))
            run.log(f"{passed:5.0f} s  {len(rig.history.entries):6} jobs  {chaos.step()}")
        run.log(f"faults: {dict(chaos.done)}")
        report = rig.finish(min_jobs)
    report.counts["faults"] = chaos.done.total()
    return report
