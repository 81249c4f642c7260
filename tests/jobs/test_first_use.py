"""The first use of a job or a harness, from many threads at once."""

import json
import os
import subprocess
import sys
import threading

import pytest
from celery import Celery
from sqlalchemy import text

from harness import JobTask, UsageError
from harness.db.database import Database
from tests.rigs.workers import ROOT

DEFINITIONS = ["base", "undeclared", "task_cls", "shared_task", "harness.job", "register_task"]
#: Without calls, the threads share all of them.
CASES = [
    *[(definition, "fresh") for definition in DEFINITIONS],
    ("base", "fresh", "delay"),
    ("base", "fresh", "enqueue"),
    ("undeclared", "fresh", "delay"),
    ("base", "forked"),
    ("undeclared", "forked"),
]


@pytest.mark.parametrize("case", CASES, ids="-".join)
def test_first_requests_of_a_web_process_all_succeed(case, database, state):
    command = [sys.executable, "-m", "tests.jobs.first_use_app", *case]
    done = subprocess.run(
        command, cwd=ROOT, env=os.environ | {"DATABASE_URL": database}, capture_output=True, text=True, check=False
    )
    assert done.stdout, done.stderr
    report = json.loads(done.stdout)
    assert not report["errors"], "\n".join(set(report["errors"]))
    assert len(state.sql("SELECT FROM core.inbox")) == report["sends"]


@pytest.mark.process
@pytest.mark.parametrize(
    "module", ["canvas.publishing", "canvas.redis_results", "jobs.send.enqueue", "brokers.sending"]
)
def test_sender_imports_redis_before_its_submodules(module):
    """Python locks a submodule before its package, and `redis` imports its submodules. Two threads could deadlock."""
    program = f"""if True:
        import sys
        names = []
        sys.addaudithook(lambda event, details: names.append(details[0]) if event == "import" else None)
        import harness.{module}, redis
        assert next(name for name in names if name.partition(".")[0] == "redis") == "redis"
    """
    subprocess.run([sys.executable, "-c", program], cwd=ROOT, check=True)


def test_connection_waits_for_the_thread_that_initializes_the_dialect(database, monkeypatch):
    """A new pool has a new lock, which leads to the same state as SQLAlchemy's rare race for the first lock."""
    pool = Database(database)
    is_initializing, is_connected, levels = threading.Event(), threading.Event(), []
    read_level = pool.engine.dialect.get_default_isolation_level

    def read_slowly(connection):
        is_initializing.set()
        is_connected.wait(1)
        return read_level(connection)

    def query():
        with pool.begin("status") as session:
            levels.append(session.scalar(text("SHOW transaction_isolation")))

    monkeypatch.setattr(pool.engine.dialect, "get_default_isolation_level", read_slowly)
    first_pool = pool.engine.pool
    thread = start(query)
    assert is_initializing.wait(30)
    pool.dispose()
    try:
        query()
    finally:
        is_connected.set()
        thread.join(30)
        first_pool.dispose()
        pool.dispose()
    assert levels == ["read committed"] * 2


@pytest.fixture
def app():
    with Celery("shop", broker="memory://", set_as_current=False) as created:
        yield created


def start(target):
    thread = threading.Thread(target=target, daemon=True)
    thread.start()
    return thread


def test_hook_of_a_first_bind_can_wait_for_the_thread_that_finalizes(app):
    is_binding, is_finalized = threading.Event(), threading.Event()
    seen = []

    class Base(JobTask):
        @classmethod
        def on_bound(cls, app):
            is_binding.set()
            seen.append(is_finalized.wait(5) and cls.name in app.tasks)

    @app.task(base=Base, name="credit", shared=False)
    def credit() -> None: ...

    thread = start(lambda: credit.name)
    assert is_binding.wait(30)
    app.finalize()
    is_finalized.set()
    thread.join(30)
    assert (seen, credit.is_job) == ([True], True)


@pytest.mark.process
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_process_that_is_forked_during_a_first_bind_finishes_it(app):
    parent = os.getpid()
    is_binding, is_forked = threading.Event(), threading.Event()

    class Base(JobTask):
        @classmethod
        def on_bound(cls, app):
            if os.getpid() == parent:
                is_binding.set()
                is_forked.wait(30)

    @app.task(base=Base, name="credit", shared=False)
    def credit() -> None: ...

    thread = start(lambda: credit.name)
    assert is_binding.wait(30)
    if not (child := os.fork()):
        try:
            os._exit(0 if credit.is_job else 1)
        finally:
            os._exit(2)
    is_forked.set()
    thread.join(30)
    assert os.waitpid(child, 0)[1] == 0


def test_thread_that_finds_an_invalid_job_gets_its_error(app):
    found = []

    class Base(JobTask):
        def __init__(self):
            found.append(self)

    @app.task(base=Base, name="credit", shared=False)
    def credit(self) -> None: ...

    with pytest.raises(UsageError, match="bind=True"):
        credit.delay()
    errors = []

    def send():
        with pytest.raises(UsageError, match="bind=True") as caught:
            found[0].delay()
        errors.append(caught.value)

    start(send).join(30)
    assert len(errors) == 1
