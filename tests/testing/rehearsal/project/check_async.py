"""Async jobs, with a `prepare` and an `observe` that are async too."""

import asyncio

import async_shop as shop
import pytest
from sqlalchemy import text

from harness.testing import RehearsalFailed


def prepare(task):
    async def create():
        async with shop.engine.begin() as connection:
            await connection.execute(text("CREATE TABLE IF NOT EXISTS accounts (id serial, balance int DEFAULT 0)"))
            return task.s(await connection.scalar(text("INSERT INTO accounts DEFAULT VALUES RETURNING id")), 500)

    return create


async def get_balance(account, cents):
    async with shop.SessionLocal() as session:
        return await session.scalar(text("SELECT balance FROM accounts WHERE id = :id"), {"id": account})


def count_places(rehearsal, kind):
    return len({trial.fault for trial in rehearsal if trial.kind == kind and "at async_shop.py:" in trial.fault})


def test_job_with_a_checkpoint_survives(worker):
    rehearsal = worker.rehearse(prepare(shop.charge), get_balance)
    assert (count_places(rehearsal, "error"), count_places(rehearsal, "kill_after_commit")) == (3, 1)
    last_write = [trial.fault for trial in rehearsal if trial.kind == "error"][1]
    assert rehearsal.lasting_error.fault == last_write.replace("an error", "a lasting error")
    assert rehearsal.lasting_error.value_before_replay == 400


def test_swallowed_error_is_found(worker):
    with pytest.raises(RehearsalFailed) as failed:
        worker.rehearse(prepare(shop.swallows), get_balance)
    assert [trial.kind for trial in failed.value.rehearsal.failed] == ["error", "lasting_error"]


def test_guarded_job_survives_in_an_async_test(worker):
    async def test():
        return worker.rehearse(prepare(shop.guarded), get_balance)

    assert count_places(asyncio.run(test()), "kill_after_commit") == 1


def test_write_in_autocommit_mode_is_a_commit(worker):
    with pytest.raises(RehearsalFailed) as failed:
        worker.rehearse(prepare(shop.tracked), get_balance)
    rehearsal = failed.value.rehearsal
    assert (count_places(rehearsal, "error"), count_places(rehearsal, "kill_after_commit")) == (2, 1)
    assert ("kill_after_commit", 1000) in [(trial.kind, trial.value) for trial in rehearsal.failed]
