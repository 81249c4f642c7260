"""Run every case on every kind of source. Exits with 0 if all messages are accounted for."""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from pathlib import Path

from tests.campaigns.sources.cases import CASES, FailureCounts, Rig
from tests.campaigns.sources.kinds import KINDS
from tests.rigs.servers import Servers, end_on_sigterm


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.sources", description=__doc__)
    parser.add_argument("--kind", action="append", choices=KINDS, help="repeatable")
    parser.add_argument("--case", action="append", choices=CASES, help="repeatable")
    args = parser.parse_args()
    end_on_sigterm()
    kinds, cases = args.kind or list(KINDS), args.case or list(CASES)
    folder, servers = Path(tempfile.mkdtemp(prefix="sources-")), Servers()
    total, run, broken = FailureCounts(), 0, 0
    try:
        for kind in kinds:
            (folder / kind).mkdir()
            rig = Rig(kind, servers, folder / kind)
            try:
                rig.receiver.start()
                for name in cases:
                    began = time.monotonic()
                    try:
                        counts = CASES[name](rig)
                        total, summary = total + counts, str(counts)
                    except AssertionError as error:
                        broken, summary = broken + 1, f"BROKEN {error}; its log: {rig.receiver.log}"
                    run += 1
                    print(f"{kind:14} {name:30} {time.monotonic() - began:5.1f} s  {summary}", flush=True)
                    if not rig.receiver.alive:
                        rig.receiver.start()
            finally:
                rig.close()
    finally:
        servers.close()
    print(f"sources: kinds={len(kinds)} cases={run} {total}")
    return int(broken > 0 or total != FailureCounts())


if __name__ == "__main__":
    sys.exit(main())
