"""A worker of the last release without `unique=` and `limits=` is reported, and loses none of their jobs."""

from contextlib import closing

import pytest
from sqlalchemy import text

from harness import Limit
from harness.ops.alerts.alerter import evaluate
from harness.ops.checks.run import diagnose
from tests.compat.migration.releases import NoRelease, released
from tests.features.limits.lines import Line
from tests.ops.cli.conftest import Shell
from tests.rigs.dead_letters import SERVICE
from tests.rigs.workers import Worker, until

APP = f"""
import os
from celery import Celery
from sqlalchemy import text
from sqlalchemy.orm import Session
from harness import Harness, Job

app = Celery("old", broker=os.environ["BROKER_URL"])
app.conf.task_default_queue = "jobs"
harness = Harness(app, service={SERVICE!r})

@harness.job(name="index", unique="{{key}}")
def index(session: Session, job: Job, key: str) -> None:
    session.execute(text("INSERT INTO ledger (job_id) VALUES (:id)"), {{"id": job.id}})

@harness.job(name="build")
def build(session: Session, job: Job, key: str) -> None:
    session.execute(text("INSERT INTO ledger (job_id) VALUES (:id)"), {{"id": job.id}})
"""


class OldWorker(Worker):
    app = "old_app"

    def _process(self, arguments):
        return super()._process(["--workdir", self.environment["PYTHONPATH"], *arguments])


@pytest.mark.slow
@pytest.mark.redis
def test_older_worker_is_reported_and_runs_waiting_jobs_once(database, redis_url, state, tmp_path):
    try:
        tree = released("baec6314", tmp_path).tree
    except NoRelease as error:
        pytest.skip(str(error))
    (tree / "old_app.py").write_text(APP)
    environment = {"PYTHONPATH": str(tree), "PYTHONSAFEPATH": "1"}

    worker = OldWorker(redis_url, database, tmp_path / "log", concurrency=1, environment=environment)
    with closing(Shell(database)) as shell:
        harness = shell.harness

        @harness.job(name="index", shared=False, unique="{key}")
        def index(key: str) -> None: ...

        @harness.job(name="build", shared=False, limits=[Limit("builds", concurrency=1)])
        def build(key: str) -> None: ...

        calls = [job.s("a").set(queue="jobs") for job in (index, build) for _ in range(3)]
        *_merged, survivor, first, second, third = Line(harness).send(calls)
        state.sql("UPDATE core.inbox SET leased_until = now()")
        try:
            worker.start()
            until(lambda: not state.sql("SELECT FROM core.inbox"), 120)
            until(lambda: state.sql("SELECT FROM core.workers WHERE service = :service", service=SERVICE), 120)
        finally:
            worker.end()
        assert sorted(state.sql("SELECT job_id FROM ledger")) == sorted([(survivor,), (first,), (second,), (third,)])
        finding = next(finding for finding in diagnose(harness) if finding.name == "older-workers")
        assert (finding.verdict, "the worker " in finding.what, "a relay on " in finding.what) == ("broken", True, True)
        until(lambda: evaluate(harness))
        with harness.database.begin() as session:
            assert session.scalar(text("SELECT severity FROM core.alerts WHERE subject = 'older'")) == "urgent"
