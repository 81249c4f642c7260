"""Fail jobs in bursts while alert channels fail and watch processes are killed, then replay.

Runs on both brokers with a real Prometheus, then randomises failures and tampers with the audit log. Exits with 0 if
each alert was sent and closed once, the gauge returns to 0 and all tampering is detected. Healthy work must open no
alert, and hung jobs and an abandoned queue must each open and close one.
"""

from __future__ import annotations

import argparse
import random
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.campaigns.watch.alerts import campaign
from tests.campaigns.watch.run import AlertCounts, Rig
from tests.campaigns.watch.stalls import EXPECTED, Stalls
from tests.ops.audit.tampering import KINDS_OF_TAMPERING, tamper
from tests.rigs.dead_letters import Place
from tests.rigs.servers import Servers, end_on_sigterm, rabbitmq_missing

STALL_SETUPS = (("redis", "prefork"), ("rabbitmq", "threads"))


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.watch", description=__doc__)
    parser.add_argument("--storms", type=int, default=3, help="failure bursts per broker (default: 3)")
    parser.add_argument("--deaths", type=int, default=100, help="failing jobs per burst (default: 100)")
    parser.add_argument("--seconds", type=float, default=30.0, help="duration of random failures (default: 30)")
    parser.add_argument("--soak", type=float, default=60.0, help="seconds of healthy work per pool (default: 60)")
    parser.add_argument("--seed", type=int, help="random seed (default: chosen and printed)")
    args = parser.parse_args()
    end_on_sigterm()
    seed = random.SystemRandom().randrange(1_000_000) if args.seed is None else args.seed
    if missing := rabbitmq_missing():
        print(f"watch: {missing}", file=sys.stderr)
        return 1
    folder, servers = Path(tempfile.mkdtemp(prefix="watch-")), Servers()
    try:
        runs = [_run_storms(servers, broker, folder / broker, args) for broker in ("rabbitmq", "redis")]
        stalls = sum(_run_stalls(servers, *setup, folder, args.soak) for setup in STALL_SETUPS)
        print(f"random failures: --seed {seed}", flush=True)
        random_causes = campaign(servers.databases().make(), args.seconds, seed)
        letters = Place(servers.databases().make())
        missed = tamper(letters)
        letters.database.dispose()
    finally:
        servers.close()
    for kind, found in missed.items():
        print(f"NOT FOUND: {kind}: {found}")
    both = [*runs, random_causes]
    opened, closed = sum(run.opened for run in both), sum(run.closed for run in both)
    lost, duplicated = sum(run.lost for run in both), sum(run.duplicated for run in both)
    gauge = max(run.gauge_after_drain or 0 for run in both)
    files = [f"tests/ops/alerts/test_{name}.py" for name in ("reporting", "backlog_alerts", "cancellations")]
    files += ["tests/worker/reporting/test_activity.py", "tests/ops/console/test_incident.py"]
    misreported = subprocess.run([sys.executable, "-m", "pytest", "-q", *files], check=False, timeout=600).returncode
    good = not (lost or duplicated or gauge or missed or misreported or stalls)
    if good:
        shutil.rmtree(folder)
    else:
        print(f"logs: {folder}")
    found = f"{KINDS_OF_TAMPERING - len(missed)}/{KINDS_OF_TAMPERING}"
    print(
        f"watch: alerts opened={opened} closed={closed} lost={lost} duplicated={duplicated} "
        f"wrong_stall_alerts={stalls} "
        f"gauge_after_drain={gauge:.0f} tampering_found={found} reporting={'failed' if misreported else 'ok'}"
    )
    return 0 if good else 1


def _run_stalls(servers: Servers, broker: str, pool: str, folder: Path, seconds: float) -> int:
    """Return the number of alerts that should not have opened. One that does not open or close raises."""
    (folder := folder / f"stalls-{broker}-{pool}").mkdir()
    url = servers.rabbitmq_url() if broker == "rabbitmq" else servers.redis_url()
    rig = Stalls(url, servers.databases().make(), folder, pool=pool)
    with rig.stack:
        rig.start()
        healthy, opened, closed = rig.soak(seconds), rig.stall(), rig.recover()
    print(f"{broker}, {pool}: alerts while healthy {sorted(healthy)}, opened {len(opened)}, closed {len(closed)}")
    return len(healthy | (opened - EXPECTED))


def _run_storms(servers: Servers, broker: str, folder: Path, args: argparse.Namespace) -> AlertCounts:
    folder.mkdir()
    counts = AlertCounts(rounds=args.storms)
    rig = Rig(servers, servers.rabbitmq_url() if broker == "rabbitmq" else servers.redis_url(), folder)
    with rig.stack:
        for number in range(args.storms):
            rig.round(number, args.deaths, counts, faults=True)
            rig.drain(counts)
            notified, fired = counts.seconds[-1]
            print(
                f"{broker}, storm {number + 1}: notified after {notified:.1f} s, the rule fired after {fired:.1f} s",
                flush=True,
            )
        counts.count(rig.hook)
    return counts


if __name__ == "__main__":
    sys.exit(main())
