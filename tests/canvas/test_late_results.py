"""A chain's job that works on after `job.commit()` keeps its result, however often it is delivered meanwhile."""

import json
from contextlib import closing, contextmanager
from uuid import uuid4

import pytest
import redis
from sqlalchemy import text

from tests.canvas.pickling_jobs import CONNECTION_NAME, define
from tests.rigs.apps.shop import run
from tests.rigs.workers import until


@pytest.fixture(scope="module")
def shop(servers, tmp_path_factory):
    settings = {"harness_lease": 1, "harness_busy_delay": 0.1, "harness_fence_wait": 0.5}
    with run(define, servers, tmp_path_factory.mktemp("late_results"), **settings) as shop:
        yield shop


@contextmanager
def keep_working(shop):
    with shop.state.engine.connect() as connection:
        connection.execute(text("SELECT pg_advisory_lock(4711)"))
        try:
            yield
        finally:
            connection.execute(text("SELECT pg_advisory_unlock(4711)"))


def build_job(shop, job_id, ending=None):
    return shop.work_after_commit.s(ending).set(task_id=job_id, link=[shop.show.s().set(task_id=f"after-{job_id}")])


def redeliver(shop, job_id):
    """Put the job's unacknowledged message back, as the end of its visibility timeout does."""
    with closing(redis.Redis.from_url(shop.harness.app.conf.broker_url)) as client:
        [message] = [json.loads(each)[0] for each in client.hvals("unacked") if job_id.encode() in each]
        message["headers"]["redelivered"] = message["properties"]["delivery_info"]["redelivered"] = True
        client.lpush("shop", json.dumps(message))


def assert_callback_ran(shop, job_id):
    until(lambda: shop.notes(f"after-{job_id}") and shop.state.settled(job_id), 60)
    assert shop.notes(f"after-{job_id}") == ["7"]
    assert [letter for letter in shop.state.letters() if job_id in letter.error_message] == []


@pytest.mark.parametrize("ending", [None, "commit", "rollback", "close", "isolation"])
def test_enqueued_job_that_outlasts_its_lease_leaves_no_dead_letter(shop, ending):
    with keep_working(shop):
        with shop.sessions.begin() as session:
            shop.harness.enqueue(session, build_job(shop, job_id := uuid4().hex, ending))
        shop.wait_for_outcomes(job_id, 2 if ending is None else 1)
    assert_callback_ran(shop, job_id)


def test_job_sets_its_isolation_level_after_its_commit(shop):
    build_job(shop, job_id := uuid4().hex, "isolation").apply_async()
    until(lambda: shop.notes(f"after-{job_id}") or any(job_id in each.error_message for each in shop.state.letters()))
    assert shop.notes(f"after-{job_id}") == ["7"]


def test_connection_keeps_its_name_and_loses_the_suffix(shop):
    def list_names(condition):
        query = f"SELECT application_name FROM pg_stat_activity WHERE datname = current_database() AND {condition}"
        return [name for (name,) in shop.state.sql(query)]

    with keep_working(shop):
        build_job(shop, job_id := uuid4().hex).apply_async()
        # PostgreSQL copies the names before it reads the wait events, so the first answer may have an older name.
        until(lambda: list_names("wait_event = 'advisory'"), 60)
        [name] = list_names("wait_event = 'advisory'")
        assert name.rpartition(" #")[0] == CONNECTION_NAME
    assert_callback_ran(shop, job_id)
    assert name not in list_names("true")


def test_job_that_the_broker_redelivers_leaves_no_dead_letter(shop):
    with keep_working(shop):
        build_job(shop, job_id := uuid4().hex).apply_async()
        until(lambda: shop.state.fence(job_id) == "done", 60)
        redeliver(shop, job_id)
        shop.wait_for_outcomes(job_id, 2)
        assert shop.state.inbox(job_id), "it comes back if the first delivery dies"
    assert_callback_ran(shop, job_id)
