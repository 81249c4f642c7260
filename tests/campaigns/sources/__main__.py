"""`make sources`: run every case on every kind of source. Exits with 0 if all messages are accounted for."""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from pathlib import Path

from tests.campaigns.sources.cases import CASES, Figures, Place
from tests.campaigns.sources.kinds import KINDS
from tests.rigs.servers import Servers, end_on_sigterm


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.sources", description=__doc__)
    parser.add_argument("--kind", action="append", choices=KINDS, help="may be given often")
    parser.add_argument("--case", action="append", choices=CASES, help="may be given often")
    asked = parser.parse_args()
    end_on_sigterm()
    kinds, cases = asked.kind or list(KINDS), asked.case or list(CASES)
    folder, servers = Path(tempfile.mkdtemp(prefix="sources-")), Servers()
    total, run, broken = Figures(), 0, 0
    try:
        for kind in kinds:
            (folder / kind).mkdir()
            place = Place(kind, servers, folder / kind)
            try:
                place.receiver.start()
                for name in cases:
                    began = time.monotonic()
                    try:
                        figures = CASES[name](place)
                        total, said = total + figures, str(figures)
                    except AssertionError as error:
                        broken, said = broken + 1, f"BROKEN {error}; its log: {place.receiver.log}"
                    run += 1
                    print(f"{kind:14} {name:30} {time.monotonic() - began:5.1f} s  {said}", flush=True)
                    if not place.receiver.alive:
                        place.receiver.start()
            finally:
                place.close()
    finally:
        servers.close()
    print(f"sources: kinds={len(kinds)} cases={run} {total}")
    return int(broken > 0 or total != Figures())


if __name__ == "__main__":
    sys.exit(main())
