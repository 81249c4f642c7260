"""`harness dev`, Flower, beat and django-celery-results need no broker."""

import base64
import json
import urllib.request
from contextlib import closing
from urllib.error import HTTPError

import pytest

from harness.core.errors import NotWaiting
from harness.ops.jobs.cancel import cancel_waiting
from harness.ops.metrics.queries import oldest_job
from harness.outcomes.state import STATES
from harness.store.waiting import JobFilter
from tests.canvas.django_results_worker import DjangoResultsWorker
from tests.dev.running import running, send
from tests.rigs.servers import run_sql
from tests.rigs.workers import until
from tests.transport.site import URL, Site

pytestmark = pytest.mark.process


def test_dev_starts_only_postgresql_and_flower_sees_the_job(tmp_path):
    results = "db+postgresql://nobody@127.0.0.1:1/none"
    with running(tmp_path, flower=True, programs=5, CELERY_BROKER_URL=URL, CELERY_RESULT_BACKEND=results) as dev:
        found = dev.wait_for(r"dev \| flower +http://(\w+:[\w-]+)@(127\.0\.0\.1:\d+)/", 300)
        dev.wait_for(r"worker \|.* ready\.")
        assert [child for child in dev.children if child.is_running() and "valkey" in child.name()] == []
        environment = dev.environment()
        assert environment["CELERY_RESULT_BACKEND"] == f"db+{environment['HARNESS_DATABASE_URL']}"

        def ask_flower(path):
            headers = {"Authorization": f"Basic {base64.b64encode(found[1].encode()).decode()}"}
            opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            try:
                with opener.open(urllib.request.Request(f"http://{found[2]}/{path}", headers=headers)) as answer:
                    return json.load(answer)
            except HTTPError as error:
                error.close()
                return {}

        until(lambda: ask_flower("workers?json=1").get("data"), 60, "Flower receives a heartbeat")
        assert until(lambda: ask_flower("api/workers?refresh=1"), 60, "Flower inspects the worker")
        run_sql(environment["HARNESS_DATABASE_URL"].replace("+psycopg2", ""), "CREATE TABLE kept (value text)")
        send(environment, "one")
        until(lambda: ask_flower("api/tasks?state=SUCCESS&taskname=devapp.book"), 60, "Flower shows the job")


def test_running_task_is_not_queued_or_old_and_cannot_be_cancelled(site):
    site.start(concurrency=1, harness_watch="worker")
    site.wait(running := site.send_gated("late"))
    queued = site.send("late")
    until(lambda: site.state.sql("SELECT FROM core.workers WHERE status -> 'running' <> '[]'"), 60)
    site.state.sql("UPDATE core.inbox SET created_at = '2020-01-01', available_at = '2020-01-01' WHERE dispatches > 0")
    with site.harness.database.begin() as session:
        waiting = site.harness.store.waiting
        assert waiting.total(session, "tests", JobFilter(STATES["queued"])) == 1
        assert [row["job_id"] for row in waiting.find(session, "tests", JobFilter(), limit=9) if row["running"]] == [
            running
        ]
        assert oldest_job(session, "core", "tests") < 3600
    with pytest.raises(NotWaiting, match="control revoke"):
        cancel_waiting(site.harness, running, "test", "unwanted")
    cancel_waiting(site.harness, queued, "test", "unwanted")
    assert [letter.job_id for letter in site.state.letters()] == [queued]


def test_prefetched_job_of_another_producer_can_be_cancelled(site):
    site.start(concurrency=1, worker_prefetch_multiplier=2)
    site.wait(site.send_gated("late"))
    site.workers[0].wait_for_log(f"[{(sent := site.send('credit'))}] received")

    @site.harness.job(name="credit", shared=False)
    def credit(): ...

    cancel_waiting(site.harness, sent, "test", "unwanted")
    site.gate.touch()
    site.wait(site.send("early"))
    assert (site.notes(sent), site.state.fence(sent)) == ([], "dead")


def test_embedded_beat_sends_plain_tasks_and_jobs(site):
    schedule = {task: {"task": task, "schedule": 0.5} for task in ("early", "credit")}
    site.start("-B", "-s", str(site.folder / "schedule"), beat_schedule=schedule)
    until(lambda: len(site.state.sql("SELECT task FROM ledger GROUP BY 1 HAVING count(*) > 1")) == 2, 60)


def test_chord_with_django_celery_results(database, tmp_path):
    with closing(Site(database, tmp_path)) as site:
        site.workers.append(DjangoResultsWorker(URL, database, tmp_path / "worker.log").start())
        site.gate.touch()
        site.send("start", str(site.gate), str(site.gate))
        assert site.wait("body") == ["3"]
