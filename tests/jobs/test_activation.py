"""What only jobs need is installed with the first job. What protects a job that is sent by name is always there."""

import json

import pytest
from celery import Celery, group
from celery.app.task import Context
from celery.exceptions import TaskRevokedError
from kombu.utils import json as kombu_json

from harness import Harness, JobTask
from harness.canvas.chords import mark_cancelled
from harness.jobs.activation import on_first_job
from tests.features.tracking.shop import Shop
from tests.ops.jobs.hanging import open_site
from tests.rigs.workers import until


@pytest.fixture
def app():
    with Celery(broker="memory://", set_as_current=False) as made:
        Harness(made, track=["*"])
        yield made


def list_patches(site, how):
    answer = site.folder / site.send("list_patches", how)
    return json.loads(until(lambda: answer.exists() and answer.read_text(), 90, f"see {site.worker.log}"))


def test_worker_installs_the_patches_for_jobs_only_once_it_has_one(redis_url, database, tmp_path):
    options = {"app": "tracking_only_app", "environment": {"APP_DATABASE_URL": database}}
    with open_site(redis_url, database, tmp_path, concurrency=1, **options) as site:
        assert list_patches(site, "no") == []
        assert {"log_filters", "send_task", "session_listener"} <= {*list_patches(site, "define_job")}


def test_job_of_a_finalized_app_installs_what_waits_for_it(app):
    app.finalize()
    for task in [task for task in app.tasks.values() if isinstance(task, JobTask)]:  # shared by earlier tests
        app.tasks.unregister(task)
    Harness.of(app).define_builtin_jobs()
    installed = []
    on_first_job(app, lambda: installed.append(True))
    assert not installed

    class Late(JobTask):
        name = "late"

        def run(self) -> None: ...

    app.register_task(Late())
    assert installed


def test_worker_without_jobs_spreads_a_map_of_another_apps_job(redis_url, database, tmp_path):
    with Shop(redis_url, database, tmp_path) as shop:
        shop.start()
        shop.client.send_task("celery.map", kwargs={"task": {"task": "other.job"}, "it": [1, 2]}, ignore_result=True)
        # No worker of the other app is running, so this one receives the items.
        until(lambda: shop.workers[0].text().count("Task 'other.job' is not registered") >= 2, 60)
        shop.client.send_task("harness.results", [["private"]], task_id="joined")
        until(lambda: shop.state.fence("joined") == "done", 60)
        until(shop.send("next").successful, 60)
        assert "private" not in shop.workers[0].text()


def test_app_without_jobs_fails_a_chord_whose_job_was_cancelled():
    with Celery(broker="memory://", backend="cache+memory://", set_as_current=False) as app:
        Harness(app, track=["*"])

        @app.task(name="body", shared=False)
        def total(results): ...

        body = total.s().set(task_id="body")
        mark_cancelled(app.backend, Context(chord=body, group="group"), TaskRevokedError("cancelled"))
        app.backend.mark_as_done("member", 1)  # by its replay
        app.tasks["celery.chord_unlock"].apply(("group", body), {"result": [app.AsyncResult("member").as_tuple()]})
        assert app.AsyncResult("body").state == "FAILURE"


def test_producer_without_jobs_sends_a_canvas_with_fresh_ids(app):
    canvas = group(app.signature("other.service.job"), app.signature("other.service.job"), app=app)
    canvas.freeze()
    assert len({member.id for _ in range(2) for member in canvas.apply_async().results}) == 4


def test_producer_without_jobs_asks_for_confirms(app):
    with app.connection_for_write("amqp://127.0.0.1") as connection:
        assert connection.transport_options["confirm_publish"]


def test_app_without_jobs_decodes_literal_markers(app):
    marked = '{"__type__": "harness.literal", "__value__": ["a", 1]}'
    assert kombu_json.loads(marked) == {"__type__": "a", "__value__": 1}
