"""Jobs get time-ordered IDs however they are sent, and plain tasks keep Celery's random ones."""

from uuid import UUID

import pytest
from celery import Celery, chain, chord, group

from harness import Harness
from harness.brokers.messages import decode_payload
from harness.core.ids import uuid7_time
from harness.testing.sent import captured


@pytest.fixture
def app():
    app = Celery("ordered", broker="memory://", backend="cache+memory://", set_as_current=False)
    harness = Harness(app, database_url="postgresql://nobody@127.0.0.1:1/nowhere")

    @harness.job(name="job", shared=False)
    def job(): ...

    @app.task(name="plain", shared=False)
    def plain(): ...

    return app


SENDS = {
    "send_task": lambda app, name: [app.send_task(name) for _ in range(20)],
    "group": lambda app, name: group(app.signature(name) for _ in range(20)).delay(),
    "chord": lambda app, name: chord([app.signature(name) for _ in range(20)], app.signature(name)).delay(),
    "chain": lambda app, name: [chain(app.signature(name), app.signature(name)).delay() for _ in range(20)],
}


def send(app, how, name):
    sent = []
    with captured(app, sent.append):
        SENDS[how](app, name)
    assert len(sent) == 20
    return sent


@pytest.mark.parametrize("how", SENDS)
def test_job_ids_ascend(app, how):
    ids = [each.job_id for each in send(app, how, "job")]
    assert ids == sorted(set(ids))


@pytest.mark.parametrize("how", SENDS)
def test_plain_tasks_keep_random_ids(app, how):
    assert {UUID(each.job_id).version for each in send(app, how, "plain")} == {4}


def test_id_of_a_later_step_does_not_claim_a_send_time(app):
    first, *_ = send(app, "chain", "job")
    [later] = decode_payload(first.received.message, ["application/json"])[2]["chain"]
    assert UUID(later["options"]["task_id"]).version == 8
    assert uuid7_time(later["options"]["task_id"]) is None


def test_given_id_is_kept(app):
    with captured(app, lambda sent: None):
        assert app.send_task("job", task_id="keyword").id == "keyword"
        assert app.send_task("job", (), {}, None, None, "positional").id == "positional"
        assert app.signature("job").freeze("frozen").id == "frozen"


@pytest.mark.parametrize("name", ["job", "plain"])
def test_option_named_app_is_passed_on(app, name):
    sent = []
    with captured(app, sent.append):
        results = [app.send_task(name, app="shop"), app.tasks[name].apply_async(app="shop")]
    assert [each.job_id for each in sent] == [result.id for result in results]
