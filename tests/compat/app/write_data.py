"""Let the release on the path leave jobs in every state, and save its tables, queue and JSON keys to a folder."""

import json
import os
import signal
import socket
import sys
import time
import traceback
from pathlib import Path

# Keep this machine's name and paths out of the recording.
socket.gethostname = lambda: "localhost"
traceback.StackSummary.format_frame_summary = lambda self, frame, **_: (
    f'  File "{Path(frame.filename).name}", line {frame.lineno}, in {frame.name}\n'
)

import redis  # noqa: E402
import shop  # noqa: E402
from sqlalchemy import create_engine, text  # noqa: E402

DATABASE, BROKER = os.environ["HARNESS_DATABASE_URL"], os.environ["CELERY_BROKER_URL"]
harness = shop.build(DATABASE, BROKER)
step = harness.app.tasks["step"]


def query(sql):
    with harness.database.begin() as session:
        return session.execute(text(sql)).all()


def wait_for(count, rows):
    deadline = time.monotonic() + 120
    while query(f"SELECT count(*) FROM {rows}") != [(count,)]:
        assert time.monotonic() < deadline, rows
        time.sleep(0.1)


def enqueue_jobs():
    engine = create_engine(harness.database.engine.url)
    with engine.begin() as first, engine.begin() as second:
        first.execute(text(shop.TABLES))
        # Schema 0005 orders by transaction, later ones by enqueueing. Either way, "head" runs first and blocks the key.
        jobs = [(first, "head", "permanent"), (second, "second", "")]
        by_transaction = query("SELECT version_num FROM core.harness_version") == [("0005",)]
        for connection, job_id, error in reversed(jobs) if by_transaction else jobs:
            harness.enqueue(connection, step.s(error), job_id=job_id, ordering_key="account", tenant="acme")
    with engine.begin() as connection:
        harness.enqueue(connection, step.s(), job_id="third", ordering_key="account")
        harness.enqueue(connection, step.s("permanent"), job_id="dead", tenant="globex")
        harness.enqueue(connection, step.s(), job_id="delayed", delay=3600)
    engine.dispose()
    step.apply_async(["transient"], task_id="retry")
    shop.send_orders(harness)


def run_worker():
    if not (worker := os.fork()):
        shop.app.worker_main(["worker", "-c1", "-lCRITICAL", "--without-gossip", "--without-mingle"])
        os._exit(0)
    try:
        wait_for(len(shop.ORDERS) + 2, "effects")
        shop.send_conflict(harness)
        wait_for(3, "core.dead_letters")
        wait_for(1, "core.inbox WHERE attempts = 1")
    finally:
        os.kill(worker, signal.SIGTERM)
        os.waitpid(worker, 0)
    if "harness.seal" in harness.app.tasks:
        harness.app.tasks["harness.seal"]()


def dump():
    for (table,) in query("SELECT tablename FROM pg_tables WHERE schemaname = 'core' ORDER BY 1"):
        if table not in ("harness_version", "presence"):
            for (row,) in query(f"SELECT to_json(t) FROM core.{table} t"):
                yield {"table": table, "row": row}
    for name, value in query("SELECT sequencename, last_value FROM pg_sequences WHERE schemaname = 'core' ORDER BY 1"):
        if value is not None:
            yield {"sequence": name, "value": value}
    for message in redis.Redis.from_url(BROKER).lrange("shop", 0, -1):
        yield {"message": json.loads(message)}


if __name__ == "__main__":
    folder = Path(sys.argv[1])
    harness.migrate()
    enqueue_jobs()
    run_worker()
    book = harness.app.tasks["book"]
    book.apply_async([shop.BRIEF], task_id="queued", link=step.si().set(task_id="linked"))
    book.apply_async([shop.BRIEF], task_id="brief")
    (folder / "data.jsonl").write_text("".join(json.dumps(record) + "\n" for record in dump()))
