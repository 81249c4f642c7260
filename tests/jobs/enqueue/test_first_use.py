"""What a process installs on first use must not disturb the application's listeners, which may be running."""

import subprocess
import sys
import textwrap

import pytest

pytestmark = pytest.mark.process

APP = """
    import sys
    from celery import Celery
    from sqlalchemy import Pool, create_engine, event, text
    from sqlalchemy.orm import Session, sessionmaker
    from harness import Harness
    from harness.db.urls import with_driver

    engine = create_engine(with_driver(sys.argv[1]))
    sessions = sessionmaker(engine)
    app = Celery("web", broker="memory://")
    harness = Harness(app, sessions=sessions)

    @harness.job(name="job")
    def job():
        with sessions() as session:
            session.execute(text("SELECT 1"))

    def enqueue():
        with sessions.begin() as session:
            harness.enqueue(session, job)

    def run():
        job.apply().get()

    def call_in_listener(target, name, action):
        pending = [action]
        event.listen(target, name, lambda *_: pending.pop()() if pending else None)
        return pending
"""


def run(database: str, program: str) -> None:
    code = textwrap.dedent(APP) + textwrap.dedent(program)
    done = subprocess.run([sys.executable, "-c", code, database], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize(("target", "action"), [("Session", "enqueue"), ("sessions", "enqueue"), ("sessions", "run")])
def test_first_use_in_an_after_commit_listener_does_not_fail_the_commit(database, target, action):
    program = f"""
        pending = call_in_listener({target}, "after_commit", {action})
        with sessions.begin() as session:
            session.execute(text("SELECT 1"))
        assert not pending
    """
    run(database, program)


def test_first_job_does_not_fail_a_connection_that_is_being_opened(database):
    program = """
        pending = call_in_listener(engine, "do_connect", run)
        engine.connect().close()
        assert not pending
    """
    run(database, program)


def test_first_use_of_the_database_with_django_does_not_fail_a_checkout(database):
    program = """
        from django.conf import settings

        settings.configure()
        other = Harness(Celery("other", broker="memory://"), database_url=sys.argv[1])
        pending = call_in_listener(Pool, "checkout", lambda: other.database and None)
        engine.connect().close()
        assert not pending
    """
    run(database, program)


def test_first_send_to_postgresql_does_not_fail_another_checkout(database):
    program = """
        own = Harness(Celery("other", broker="harness://"), database_url=sys.argv[1])
        pending = call_in_listener(own.database.engine, "checkout", lambda: own.app.send_task("plain") and None)
        own.database.engine.connect().close()
        assert not pending
    """
    run(database, program)
