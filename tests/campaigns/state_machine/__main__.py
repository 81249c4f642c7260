"""`python -m tests.campaigns.state_machine`: a longer run of the state machine."""

from __future__ import annotations

import argparse
import logging
import random
import sys
import time

from tests.campaigns.state_machine.running import run
from tests.rigs.servers import Servers, end_on_sigterm


def main() -> int:
    """Return 0 if the harness matches the model. Otherwise print a minimal counterexample and return 1."""
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.state_machine", description=__doc__)
    parser.add_argument("--examples", type=int, default=300, help="number of examples (default: 300)")
    parser.add_argument("--steps", type=int, default=60, help="maximum steps per example (default: 60)")
    parser.add_argument("--seed", type=int, default=None, help="random seed (default: chosen and printed)")
    chosen = parser.parse_args()
    end_on_sigterm()
    seed = random.randrange(10**6) if chosen.seed is None else chosen.seed
    logging.disable(logging.WARNING)
    print(f"machine: {chosen.examples} examples, seed {seed}", flush=True)
    begun, servers = time.monotonic(), Servers()
    try:
        done = run(servers.databases().make(), chosen.examples, chosen.steps, of_seed=seed)
    except AssertionError as error:
        print("\n".join([str(error), *getattr(error, "__notes__", [])]))
        return 1
    finally:
        servers.close()
    print(f"machine: examples={chosen.examples} steps={done.steps} broken=0 seconds={time.monotonic() - begun:.0f}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
