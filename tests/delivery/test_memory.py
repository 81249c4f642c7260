"""A finished job leaves nothing for the garbage collector."""

import gc
import weakref
from contextvars import copy_context

import pytest
from sqlalchemy import create_engine
from sqlalchemy.orm import sessionmaker

from harness.core.errors import TransactionRefused
from harness.transaction.adapters import Adapters
from harness.transaction.transaction import current_transaction
from tests.delivery.running import write


class Report:
    """Stands in for a large result."""


def test_result_is_freed_without_a_garbage_collection(runner):
    gc.disable()
    try:
        result = weakref.ref(runner.run(lambda session, job: Report()).result)
        assert result() is None
    finally:
        gc.enable()


def test_applications_session_is_freed_without_a_garbage_collection(runner):
    def handler(_, job):
        write(session := current_transaction().inject())
        return weakref.ref(session)

    engine = create_engine(runner.place.database.url)
    gc.disable()
    try:
        session = runner.run(handler, transaction=Adapters(sessions=sessionmaker(engine)).create_transaction).result
        assert session() is None
    finally:
        gc.enable()
        engine.dispose()
    assert runner.read_notes() == ["ran"]


@pytest.mark.parametrize("has_sessions", [False, True])
def test_job_that_has_ended_refuses_a_checkpoint(runner, has_sessions):
    engine = create_engine(runner.place.database.url)
    adapters = Adapters(sessions=sessionmaker(engine) if has_sessions else None)
    context, job = runner.run(lambda _, job: (copy_context(), job), transaction=adapters.create_transaction).result
    engine.dispose()
    with pytest.raises(TransactionRefused, match="has ended"):
        context.run(job.checkpoint, 1)
