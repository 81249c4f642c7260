"""Send generated messages, rows and broadcasts to a worker on `harness://`."""

import argparse
import random
import sys
import tempfile
from contextlib import closing
from pathlib import Path

from tests.campaigns.any_message.run import Trial, generate
from tests.campaigns.runner.revision import run_on_revision
from tests.rigs.servers import Servers, end_on_sigterm
from tests.transport.site import open_site


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=random.randrange(10**6))
    parser.add_argument("--count", type=int, default=3000, help="the number of generated items")
    parser.add_argument("--pool", default="prefork", choices=["prefork", "threads", "solo"])
    parser.add_argument("--patience", type=float, default=30.0, help="seconds to wait for each outcome")
    parser.add_argument("--revision", help="test this Git revision instead of the working tree")
    options = parser.parse_args()
    if revision := vars(options).pop("revision"):
        return run_on_revision(revision, __package__, [f"--{name}={value}" for name, value in vars(options).items()])
    end_on_sigterm()
    folder = Path(tempfile.mkdtemp(prefix="any-message-"))
    with closing(Servers()) as servers, open_site(servers, folder) as site:
        trial = Trial(site, options.pool, options.patience)
        for item in generate(options.seed, options.count):
            trial.run(item)
    for (way, outcome), number in sorted(trial.outcomes.items()):
        print(f"{way}: {number} {outcome}")
    print(*trial.violations, f"seed {options.seed}: {len(trial.violations)} violations", sep="\n")
    return int(bool(trial.violations))


if __name__ == "__main__":
    sys.exit(main())
