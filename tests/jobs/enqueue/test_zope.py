"""zope.sqlalchemy commits a transaction whose only write is an enqueue."""

import pytest
from celery import Celery
from sqlalchemy.orm import Session, sessionmaker

from harness import Harness
from tests.rigs.workers import State


@pytest.mark.parametrize("how", ["session", "connection", "sending"])
def test_enqueue_marks_the_session_as_changed(how: str, database: str, state: State) -> None:
    zope, transaction = pytest.importorskip("zope.sqlalchemy"), pytest.importorskip("transaction")
    harness = Harness(Celery("shop", broker="memory://", set_as_current=False), database_url=database)

    @harness.job(shared=False)
    def credit(session: Session) -> None: ...

    manager, session = transaction.TransactionManager(explicit=True), sessionmaker(harness.database.engine)()
    zope.register(session, transaction_manager=manager)
    with manager:
        if how == "sending":
            with harness.sending(session):
                credit.apply_async(task_id="j")
        else:
            harness.enqueue(session if how == "session" else session.connection(), credit, job_id="j")
    harness.close()
    assert state.inbox("j") is not None
