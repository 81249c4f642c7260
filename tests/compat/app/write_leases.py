"""Kill a worker of the release on the path while its jobs hold and wait for leases, and save what it leaves."""

import json
import os
import signal
import sys
import time
from pathlib import Path

import write_data  # first, because it hides the host name from Celery

# isort: split
import leased_shop
import shop
from sqlalchemy import text

# The recorded leases last until a test ends them.
os.environ |= {"SHOP_GATES": os.getcwd()}
harness, gates = leased_shop.build_from_environment(), leased_shop.Gates(os.getcwd())
client = leased_shop.Client(harness)
job_ids = []


def wait_for(job_id, **expected):
    deadline = time.monotonic() + 120
    while not expected.items() <= (found := client.status(job_id) | {"starts": len(gates.list_starts(job_id))}).items():
        assert time.monotonic() < deadline, (job_id, found)
        time.sleep(0.1)


def send(task, key, job_id, **expected):
    job_ids.append(job_id)
    client.send(task, key, job_id)
    wait_for(job_id, **expected)


def hold(task, key, job_id):
    gates.close(job_id)
    send(task, key, job_id, starts=1)


def leave_jobs():
    hold("lock_in_steps", "a", "lock-holder")
    send("lock", "a", "lock-waiter-1", waiting_for="lock:account:a")
    send("lock_in_steps", "a", "lock-waiter-2", waiting_for="lock:account:a")

    client.command("limits set builds a --concurrency 2 --reason upgraded")
    hold("slot", "a", "slot-holder-1")
    hold("slot_in_steps", "a", "slot-holder-2")
    send("slot", "a", "slot-waiter", waiting_for="limit:builds:a")

    send("throttled", "held", "throttled", waiting_for="retry")
    send("slot", "held", "hold-waiter", state="waiting")
    send("rate", "a", "rate-spent", state="done")
    send("rate", "a", "rate-waiter", waiting_for="rate:mail:a")

    hold("unique", "a", "unique-holder")
    send("unique", "a", "unique-merged", state="waiting")
    send("unique", "a", "unique-survivor", state="waiting")
    wait_for("unique-merged", merged_into="unique-survivor")

    send("export", "a", "export-done", state="done")
    hold("export", "a", "export-running")
    hold("export", "a", "export-cancelled")
    assert client.cancel("export-cancelled") == "cancelled"
    job_ids.append("export-scheduled")
    client.enqueue("export", "a", "export-scheduled", delay=3600)


def dump():
    yield {"recorded_at": write_data.query("SELECT to_json(now())")[0][0]}
    yield from write_data.dump()
    # The broker returns these once their visibility timeout has passed.
    for unacknowledged in write_data.redis.Redis.from_url(write_data.BROKER).hvals("unacked"):
        yield {"message": json.loads(unacknowledged)[0]}


if __name__ == "__main__":
    with harness.database.begin() as session:
        session.execute(text(f"DROP SCHEMA IF EXISTS core CASCADE; DROP TABLE effects, fixed; {shop.TABLES}"))
    harness.migrate()
    write_data.redis.Redis.from_url(write_data.BROKER).flushdb()
    if not (worker := os.fork()):
        os.setsid()
        leased_shop.app.worker_main(["worker", "-c8", "-lCRITICAL", "--without-gossip", "--without-mingle"])
    try:
        leave_jobs()
    finally:
        os.killpg(worker, signal.SIGKILL)
        os.waitpid(worker, 0)
    folder = Path(sys.argv[1])
    folder.mkdir(exist_ok=True)
    (folder / "data.jsonl").write_text("".join(json.dumps(record) + "\n" for record in dump()))
    answers = {"status": {job_id: client.status(job_id) for job_id in job_ids}, "limits": client.command("limits")}
    (folder / "answers.json").write_text(json.dumps(answers, indent=1) + "\n")
