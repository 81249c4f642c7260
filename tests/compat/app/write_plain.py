"""Let the release on the path leave outbox rows, tracked tasks and a checkpoint, and save them to a folder."""

import json
import os
import signal
import sys
from pathlib import Path

import write_data  # first, because it hides the host name from Celery

# isort: split
import commands
import plain_shop
from sqlalchemy import text

harness = plain_shop.build(write_data.DATABASE, write_data.BROKER)
tasks = harness.app.tasks


def run_and_kill_worker():
    if not (worker := os.fork()):
        os.setsid()
        plain_shop.app.worker_main(["worker", "-c1", "-lCRITICAL", "--without-gossip", "--without-mingle"])
    try:
        tasks["plain.step"].apply_async(["fails"], task_id="failed")
        tasks["plain.step"].apply_async(["fails"], task_id="replayed")
        tasks["resumes"].apply_async(task_id="checkpointed")
        write_data.wait_for(2, "core.dead_letters")
        write_data.wait_for(1, "core.inbox")
        tasks["plain.step"].apply_async(["hangs"], task_id="vanished")
        write_data.wait_for(1, "core.tracked_runs WHERE job_id = 'vanished'")
    finally:
        os.killpg(worker, signal.SIGKILL)
        os.waitpid(worker, 0)


if __name__ == "__main__":
    with harness.database.begin() as session:
        session.execute(text("DROP SCHEMA IF EXISTS core CASCADE"))
    harness.migrate()
    write_data.redis.Redis.from_url(write_data.BROKER).flushdb()
    run_and_kill_worker()
    commands.run(harness, "dead-letters replay {replayed}")
    with harness.database.begin() as session, harness.sending(session):
        tasks["plain.step"].apply_async(task_id="outbox", link=tasks["plain.step"].si().set(task_id="linked"))
        harness.app.send_task("plain.step", task_id="by-name")
    folder = Path(sys.argv[1])
    folder.mkdir(exist_ok=True)
    (folder / "data.jsonl").write_text("".join(json.dumps(record) + "\n" for record in write_data.dump()))
