"""One job for each feature that `benchmarks.width` measures."""

import os
from typing import Any

from celery import Celery
from pydantic import BaseModel
from sqlalchemy.orm import Session

from benchmarks.apps.ledger import write
from benchmarks.apps.wide_plain import Sessions
from harness import Attached, Batch, Harness, Job, Limit, Permanent


class Item(BaseModel):
    sku: str
    cents: int
    note: str | None = None


app = Celery("wide", set_as_current=False)
app.conf.update(task_default_queue="wide", task_time_limit=300)
harness = Harness(app, sessions=Sessions, track=["*"], attach_store=f"file://{os.environ['BENCH_FOLDER']}/attached")


def write_credit(session: Session, account: int) -> None:
    write(session, account, 1, 0.0)


#: The options of the jobs that differ in nothing else.
OPTIONS: dict[str, dict[str, Any]] = {
    "no option": {},
    "lock=": {"lock": "account:{account}"},
    "unique=": {"unique": "account:{account}"},
    "limits=": {"limits": Limit("accounts", key="{account}", concurrency=1)},
    "status=": {"status": True},
    "together=": {"together": 20},
    "defer_commits=": {"defer_commits": True},
}
CREDITS = {
    option: harness.job(name=f"credit{number}", shared=False, **OPTIONS[option])(write_credit)
    for number, option in enumerate(OPTIONS)
}
credit = CREDITS["no option"]


@harness.job(shared=False, atomic=False)
def credit_once(account: int) -> None:
    with Sessions.begin() as session:
        if harness.once(session, "credit"):
            write_credit(session, account)


@harness.job(shared=False)
def credit_batch(session: Session, accounts: Batch[int]) -> None:
    for account in accounts:
        write_credit(session, account)


@app.task(shared=False)
def credit_tracked(account: int) -> None:
    with Sessions.begin() as session:
        write_credit(session, account)


@harness.job(shared=False)
def store(session: Session, items: list[Item]) -> None:
    write_credit(session, len(items))


@harness.job(shared=False)
def store_attached(session: Session, items: Attached[list[Item]]) -> None:
    write_credit(session, len(items.read()))


@harness.job(shared=False)
def commit_steps(session: Session, job: Job, steps: int) -> None:
    for step in range(steps):
        write_credit(session, step)
        job.checkpoint(step)


@harness.job(shared=False)
def fail(account: int) -> None:
    raise Permanent(f"account {account} is closed")
