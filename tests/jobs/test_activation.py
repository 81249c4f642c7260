"""What only jobs need is installed with the first job. What protects a job that is sent by name is always there."""

import json
from functools import partial

import pytest
from celery import Celery, group
from kombu.utils import json as kombu_json

from harness import Harness, JobTask
from harness.jobs.activation import has_jobs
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
        assert {"chord_unlock", "log_filters", "send_task", "session_listener"} <= {*list_patches(site, "define_job")}


def test_job_of_a_finalized_app_adapts_celerys_tasks(app):
    app.finalize()
    Harness.of(app).define_builtin_jobs()
    assert not has_jobs(app)
    assert not isinstance(app.tasks["celery.chord_unlock"].run, partial)

    class Late(JobTask):
        name = "late"

        def run(self) -> None: ...

    app.register_task(Late())
    assert isinstance(app.tasks["celery.chord_unlock"].run, partial)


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
