"""A hint may name a type that its module defines below the job. A name that is never defined stops the worker."""

import os

import pytest
from sqlalchemy.orm import Session

from harness import Batch, UsageError
from harness.core.errors import SignatureError
from tests.rigs.forked import Forked, celery
from tests.rigs.workers import until

APP = """
import os

from celery import Celery
from pydantic import BaseModel
from sqlalchemy import text
from sqlalchemy.orm import Session

from harness import Harness

app = Celery("shop", broker="harness://")
harness = Harness(app, database_url=os.environ["DATABASE_URL"])


@harness.job(name="bill", lock="order:{order.id}")
def bill(session: Session, order: Order) -> None:
    session.execute(text("INSERT INTO ledger (job_id, note) VALUES ('bill', :note)"), {"note": repr(order)})


class Order(BaseModel):
    id: int
    lines: list[Line]


class Line(BaseModel):
    cents: int
"""
WORKER = ["-A", "shop", "worker", "-c", "1", "--without-gossip", "--without-mingle"]


def test_worker_runs_a_job_whose_types_follow_it(database, state, tmp_path):
    (tmp_path / "shop.py").write_text(APP)
    environment = os.environ | {"DATABASE_URL": database}
    sent = celery(
        ["-A", "shop", "call", "bill", "--args", '[{"id": 1, "lines": [{"cents": "5"}]}]'], environment, tmp_path
    )
    assert sent.returncode == 0, sent.stderr
    worker = Forked(WORKER, tmp_path, environment, tmp_path / "worker.log")
    try:
        assert until(lambda: state.sql("SELECT note FROM ledger"), 60) == [("Order(id=1, lines=[Line(cents=5)])",)]
    finally:
        worker.kill()
        worker.wait()


@pytest.mark.parametrize("command", [WORKER, ["-A", "shop", "harness", "check"]], ids=["worker", "check"])
def test_name_that_is_never_defined_is_rejected_at_startup(database, tmp_path, command):
    (tmp_path / "shop.py").write_text(APP.replace("order: Order", "order: Ordr"))
    done = celery(command, os.environ | {"DATABASE_URL": database}, tmp_path)
    assert done.returncode == 1
    assert "name 'Ordr' is not defined" in " ".join((done.stdout + done.stderr).split())


def test_batch_of_a_later_type_runs_although_it_was_used_too_early(job):
    received = []

    @job()
    def credit(session: Session, amounts: Batch[Cents]) -> None:
        received.extend(amounts)

    with pytest.raises(SignatureError, match="Cents"):
        credit.delay("5")

    type Cents = int
    credit.delay("5")
    assert received == [5]


def test_options_are_checked_once_the_hints_resolve(job):
    @job(lock="{acount}")
    def credit(account: Account) -> None: ...

    type Account = int
    with pytest.raises(UsageError, match="acount"):
        credit.delay(7)
