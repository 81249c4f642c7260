"""A hint may name an import under `TYPE_CHECKING` without `from __future__ import annotations`."""

import os

import pytest

from tests.rigs.forked import Forked, celery
from tests.rigs.workers import until

APP = """
import os
from dataclasses import dataclass
from typing import TYPE_CHECKING

from celery import Celery, Task
from sqlalchemy import text

from harness import Harness, Job

if TYPE_CHECKING:
    from decimal import Decimal

    from pydantic import SecretStr
    from sqlalchemy.orm import Session

    from models import Account

app = Celery("shop", broker="harness://")
harness = Harness(app, database_url=os.environ["DATABASE_URL"], track=["*"], history="ids")


class Base(Task):
    def __call__(self, *args: Account, **kwargs: Account) -> Account:
        return super().__call__(*args, **kwargs)

    def update_state(self, task_id=None, state=None, meta: Account = None):
        pass


@dataclass
class Login:
    word: SecretStr


def by_account(account: Account) -> str:
    return str(account)


@harness.job(name="credit", base=Base, lock=by_account)
def credit(session: Session, job: Job, account: Account | None, amounts: list[Decimal]) -> Account:
    session.execute(text("INSERT INTO ledger (job_id, note) VALUES (:id, :n)"), {"id": job.id, "n": repr(amounts)})


@app.task(name="notify", base=Base, bind=True)
def notify(self, account: Account, word: SecretStr | None, words: list[SecretStr]) -> Account:
    self.update_state(None, "PROGRESS")
    raise ConnectionError("the mail server is down")


@app.task(name="sign_in")
def sign_in(who: Login) -> None:
    raise ConnectionError("the mail server is down")


if __name__ == "__main__":
    credit.apply_async((7, ["1.50"]), task_id="job")
    notify.apply_async(("account-7", "hush", ["hush"]), task_id="notify")
    sign_in.apply_async(({"word": "hush"},), task_id="sign_in")
"""


@pytest.fixture
def run(database, state, tmp_path):
    (tmp_path / "shop.py").write_text(APP)
    environment = os.environ | {"DATABASE_URL": database}
    worker = Forked(["-A", "shop", "worker", "-c", "1"], tmp_path, environment, tmp_path / "worker.log")

    def run(*arguments):
        done = celery([*arguments], environment, tmp_path)
        assert "NameError" not in done.stdout + done.stderr
        return done.stdout

    yield run
    worker.kill()
    worker.wait()


def test_jobs_and_tracked_tasks_accept_names_that_only_a_type_checker_imports(run, state):
    run("shop.py")
    until(lambda: state.settled("job") and len(state.letters()) == 2, 60)
    assert state.sql("SELECT note FROM ledger") == [("[Decimal('1.50')]",)]
    commands = [("list",), *(("show", str(letter.id)) for letter in state.letters())]
    outputs = [run("-A", "shop", "harness", "dead-letters", *command) for command in commands]
    assert all("ConnectionError" in output and "hush" not in output for output in outputs), outputs
    assert "account-7" in "".join(outputs)
    assert "TypeError" not in run("-A", "shop", "harness", "check")
