"""The `prepare` and `observe` of the checks on `shop`."""

import pytest
import shop
from shop import Account, SessionLocal

from harness.testing import RehearsalFailed


def create_account():
    shop.Base.metadata.create_all(shop.engine)
    with SessionLocal.begin() as session:
        session.add(account := Account())
        session.flush()
        shop.get_upload(account.id).touch()
        return account.id


def prepare(task, *more):
    return lambda: task.s(create_account(), 500, *more)


def get_balance(account, *_):
    with SessionLocal() as session:
        return session.get_one(Account, account).balance


def rehearse_faulty(worker, task, **options):
    with pytest.raises(RehearsalFailed) as failed:
        worker.rehearse(prepare(task), get_balance, **options)
    print(failed.value)
    return failed.value.rehearsal


def list_failures(rehearsal):
    return [(trial.kind, trial.value) for trial in rehearsal.failed]
