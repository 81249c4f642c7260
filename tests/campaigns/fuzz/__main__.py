"""Send mutated messages to a worker on each broker, and account for every one."""

from __future__ import annotations

import argparse
import random
import sys
import tempfile
import time
from pathlib import Path

from tests.campaigns.fuzz import run
from tests.rigs.servers import Servers, end_on_sigterm


def main() -> int:
    """Return 0 if every message is accounted for. Otherwise save the missing ones to a file and return 1."""
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.fuzz", description=__doc__)
    parser.add_argument("--messages", type=int, default=10_000, help="total over all brokers (default: 10000)")
    parser.add_argument("--seed", type=int, default=None, help="random seed (default: chosen and printed)")
    parser.add_argument("--broker", choices=["rabbitmq", "redis"], action="append", help="use only this broker")
    parser.add_argument("--replay", type=Path, metavar="FILE", help="send the messages of a failed run again")
    chosen = parser.parse_args()
    end_on_sigterm()
    seed = random.randrange(10**6) if chosen.seed is None else chosen.seed
    brokers = chosen.broker or ["rabbitmq", "redis"]
    servers = Servers()
    try:
        results = [once(servers, broker, seed, chosen.messages // len(brokers), chosen.replay) for broker in brokers]
    finally:
        servers.close()
    return 0 if all(results) else 1


def once(servers: Servers, broker: str, seed: int, count: int, replay: Path | None) -> bool:
    """Run on one broker and print the outcomes."""
    amqp = broker == "rabbitmq"
    url, database = (servers.rabbitmq_url() if amqp else servers.redis_url()), servers.databases().make()
    items = run.load(replay) if replay else run.make(seed, count, amqp)
    print(f"{broker}: {len(items)} messages, seed {seed}", flush=True)
    begun = time.monotonic()
    with tempfile.TemporaryDirectory() as folder:
        made = run.Run(url, database, servers.redis_url(), Path(folder), lambda text: print(f"  {text}", flush=True))
        try:
            made.send(items)
            made.assert_clean_shutdown(items)
        except run.Violation as broken:
            print(f"{broker}: BROKEN {broken}")
            saved = run.save(broken.items, str(broken))
            print(f"  repeat: python -m tests.campaigns.fuzz --broker {broker} --replay {saved}")
            return False
        finally:
            print(f"  errors in the log: {dict(made.logged_errors())}")
            made.close()
    outcomes = " ".join(f"{name}: {n}" for name, n in sorted(made.outcomes.items()))
    outcomes += f" refused by the broker: {made.sender.refused} still under way: {made.unfinished}"
    print(f"{broker}: messages: {len(items)} lost: 0 {outcomes} seconds: {time.monotonic() - begun:.0f}", flush=True)
    return True


if __name__ == "__main__":
    sys.exit(main())
