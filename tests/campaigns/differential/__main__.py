"""Run each behaviour as a plain task and as a job, on every layer, profile and kind of job, and list the differences.

The stories are a success, a retry, a final failure, a duplicate after either ending, and a replay. The campaign fails
on a difference that `tests/compat/differential/differences.py` does not explain. A complete run also fails on a row of
that file that explains nothing.
"""

import argparse
import sys
import tempfile
from collections.abc import Iterator
from contextlib import closing
from itertools import product
from pathlib import Path

from tests.campaigns.runner.revision import run_on_revision
from tests.compat.differential.behaviour import load
from tests.compat.differential.comparison import Difference, compare
from tests.compat.differential.differences import DOCUMENTED, REFUSED, WARNED, explain
from tests.compat.differential.layers import LAYERS
from tests.compat.differential.stories import PROFILES, Setup, play
from tests.rigs.servers import Servers, end_on_sigterm

#: A default job, and those that keep the plain task's body with `defer_commits=True` and with `atomic=False`.
JOB_MODES = {"bare": ("bundled",), "production": ("bundled", "sessions", "non_atomic")}


def find_differences(servers: Servers, folder: Path, options: argparse.Namespace) -> Iterator[Difference]:
    words = options.only.split() or [""]
    for layer, profile in product(LAYERS, PROFILES):
        names = [name for name in load(layer, profile) if any(word in name for word in words)]
        setups = [setup for mode in JOB_MODES[profile] if options.setup in str(setup := Setup(layer, profile, mode))]
        if not (names and setups):
            continue
        runs = {}
        for setup in (reference := Setup(layer, profile, "plain"), *setups):
            (logs := folder / str(setup)).mkdir()
            runs[setup] = play(servers, logs, setup, names, options.patience)
            print(f"{setup}: {len(names)} behaviours", flush=True)
        for setup, name in product(setups, names):
            yield from compare(setup, name, runs[reference], runs[setup])


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", default="", help="run the behaviours whose name contains one of these words")
    parser.add_argument("--setup", default="", help="run the setups whose name contains this, such as django-bare")
    parser.add_argument("--patience", type=float, default=240.0, help="seconds to wait for a worker to finish")
    parser.add_argument("--revision", help="test this Git revision instead of the working tree")
    options = parser.parse_args()
    if revision := vars(options).pop("revision"):
        return run_on_revision(revision, __package__, [f"--{name}={value}" for name, value in vars(options).items()])
    end_on_sigterm()
    folder = Path(tempfile.mkdtemp(prefix="differential-"))
    unused = {(row, name) for row in (*DOCUMENTED, *REFUSED, *WARNED) for name in row.behaviours}
    problems = 0
    with closing(Servers()) as servers:
        for difference in find_differences(servers, folder, options):
            if row := explain(difference):
                unused.discard((row, difference.behaviour))
            else:
                print(difference, flush=True)
                problems += 1
    if not (options.only or options.setup):
        for row, name in unused:
            print(f"{name} no longer differs as listed: {row}")
        problems += len(unused)
    print(f"{problems} problems, logs in {folder}")
    return int(bool(problems))


if __name__ == "__main__":
    sys.exit(main())
