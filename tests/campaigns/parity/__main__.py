"""Run one program on plain Celery with Redis and on `harness://`, and list the differences."""

import argparse
import sys
import tempfile
from contextlib import closing
from pathlib import Path

from tests.campaigns.parity.run import PROFILES, compare
from tests.campaigns.runner.revision import run_on_revision
from tests.rigs.servers import Servers, end_on_sigterm


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", default="", help="run the profiles whose name contains this")
    parser.add_argument("--patience", type=float, default=30.0, help="seconds to wait for each observation")
    parser.add_argument("--revision", help="test this Git revision instead of the working tree")
    options = parser.parse_args()
    if revision := vars(options).pop("revision"):
        return run_on_revision(revision, __package__, [f"--{name}={value}" for name, value in vars(options).items()])
    end_on_sigterm()
    folder = Path(tempfile.mkdtemp(prefix="parity-"))
    differences = 0
    with closing(Servers()) as servers:
        for name in (name for name in PROFILES if options.only in name):
            for difference in compare(servers, name, folder, options.patience):
                print(difference, flush=True)
                differences += 1
    print(f"{differences} differences, logs in {folder}")
    return int(bool(differences))


if __name__ == "__main__":
    sys.exit(main())
