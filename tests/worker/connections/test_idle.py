"""Connections that only some jobs need do not stay open."""

from contextlib import closing

from celery import Celery
from sqlalchemy import text
from sqlalchemy.orm import Session

from harness import Harness
from tests.rigs.workers import State, until


def test_connection_of_a_job_that_defers_commits_closes_when_idle(database: str, state: State) -> None:
    app = Celery("tests", broker="memory://", set_as_current=False)
    with closing(app), closing(Harness(app, database_url=database)) as harness:

        @harness.job(shared=False, defer_commits=True)
        def get_backend(session: Session) -> int:
            return session.scalar(text("SELECT pg_backend_pid()"))

        pid = get_backend.apply().get()
        until(lambda: not state.sql("SELECT 1 FROM pg_stat_activity WHERE pid = :pid", pid=pid), 120, "its end")
