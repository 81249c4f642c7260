"""`python -m tests.campaigns.sources.million`: ingest a million Redis stream entries with one or more receivers.

Prints the throughput and peak memory. Exits with 0 if each entry became exactly one job.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import sys
import tempfile
import time
from pathlib import Path

import psutil
from redis import Redis

from harness.dev.postgres import Postgres
from harness.schema.migrations import upgrade
from tests.features.sources.running import Receiver
from tests.rigs.servers import Servers, run_sql

#: Entries that are sent in one round trip.
PIPELINE_SIZE = 5000


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.sources.million", description=__doc__)
    parser.add_argument("--count", type=int, default=1_000_000)
    parser.add_argument("--receivers", type=int, default=1)
    args = parser.parse_args()
    folder, servers = Path(tempfile.mkdtemp(prefix="million-")), Servers()
    receivers: list[Receiver] = []
    try:
        with Postgres(folder / "postgres") as postgres:  # with fsync, as in production
            upgrade(postgres.url)
            broker = servers.redis_url()
            client = Redis.from_url(broker)
            began = time.monotonic()
            for first in range(0, args.count, PIPELINE_SIZE):
                pipeline = client.pipeline(transaction=False)
                for number in range(first, min(first + PIPELINE_SIZE, args.count)):
                    pipeline.xadd("suite", {"body": json.dumps({"id": f"m-{number}", "number": number})})
                pipeline.execute()
            print(f"{args.count} entries are in the stream after {time.monotonic() - began:.0f} s", flush=True)
            began = time.monotonic()
            for number in range(args.receivers):
                made = Receiver(broker, postgres.url, folder / f"receiver{number}.log")
                made.command = ["-A", "tests.campaigns.sources.app", "harness", "receive", "--loglevel", "warning"]
                made.environment |= {"TEST_KIND": "redis-stream", "TEST_BATCH": "100"}
                made.launch()
                receivers.append(made)
            most, processor = watch(client, receivers, args.count)
            seconds = time.monotonic() - began
            [(rows, ids)] = run_sql(
                postgres.url, "SELECT count(*), count(*) FILTER (WHERE job_id ~ '^m-[0-9]+$') FROM core.inbox"
            )
            letters = run_sql(postgres.url, "SELECT count(*) FROM core.dead_letters")[0][0]
            client.close()
    finally:
        for one in receivers:
            one.kill()
        servers.close()
        shutil.rmtree(folder / "postgres", ignore_errors=True)
    # Job IDs are unique in the inbox, so equal counts mean that no entry was lost or duplicated.
    print(
        f"million: entries={args.count} receivers={args.receivers} seconds={seconds:.0f} "
        f"entries/s={args.count / seconds:.0f} processor={processor / args.count * 1e6:.0f} µs each "
        f"most memory={most / 2**20:.0f} MiB "
        f"lost={args.count - ids} doubled={rows - ids} dead letters={letters}"
    )
    return int((rows, ids, letters) != (args.count, args.count, 0))


def watch(client: Redis, receivers: list[Receiver], count: int) -> tuple[int, float]:
    """Wait until all entries are acknowledged. Return one receiver's peak memory and the total CPU-seconds."""
    processes = [psutil.Process(one.process.pid) for one in receivers if one.process is not None]
    most, reported_at = 0, time.monotonic()
    while True:
        most = max(most, *(process.memory_info().rss for process in processes))
        groups = client.xinfo_groups("suite")
        left = sum(int(group["lag"] or 0) + int(group["pending"]) for group in groups) if groups else count
        if left == 0:
            return most, sum(sum(process.cpu_times()[:2]) for process in processes)
        if time.monotonic() - reported_at > 15:
            reported_at = time.monotonic()
            print(f"  {count - left} ingested, {most / 2**20:.0f} MiB", flush=True)
        dead = [one.log for one in receivers if not one.alive]
        assert not dead, f"a receiver has ended, see {dead} of pid {os.getpid()}"
        time.sleep(0.5)


if __name__ == "__main__":
    sys.exit(main())
