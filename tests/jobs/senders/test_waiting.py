"""Every kind of job and of send waits for its sender, on every broker."""

import pytest
from celery import chord, group

from tests.jobs.senders.shop import Order
from tests.rigs.workers import until

KINDS = [
    "ship",
    "status",
    "lock",
    "limit",
    "external",
    "unique",
    "together",
    "batch",
    "non_atomic",
    "validated",
    "hook",
]
RABBITMQ = pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)
pytestmark = pytest.mark.parametrize("site", ["redis", "harness://", RABBITMQ], indirect=True)


@pytest.fixture
def session(site, order_id):
    """A session that has written the order and not committed."""
    with site.sessions() as session:
        session.add(Order(id=order_id, address="new"))
        session.flush()
        yield session


def count_waiting(site):
    return len(site.state.sql("SELECT FROM core.inbox WHERE sender IS NOT NULL"))


@pytest.mark.parametrize("task", KINDS)
def test_job_waits_without_using_an_attempt(site, session, order_id, task):
    site.send(order_id, task)
    site.wait_until_parked(order_id)
    session.commit()
    until(lambda: site.state.settled(order_id), 60)
    assert site.state.sql("SELECT address, attempt FROM seen WHERE id = :id", id=order_id) == [("new", 1)]


@pytest.mark.parametrize("task", KINDS)
def test_job_whose_sender_has_ended_runs_once(site, session, order_id, task):
    site.send(order_id, task, countdown=0.01 if task == "ship" else None)
    site.send(order_id, task)
    session.commit()
    until(lambda: site.state.settled(order_id), 60)
    assert set(site.list_seen(order_id)) == {"new"}
    assert task == "hook" or len(site.list_seen(order_id)) == 1  # hooks also run for a duplicate


def build_canvas(site, shape, order_id):
    job, plain = site.tasks["ship"].si(order_id), site.tasks["nothing"].si()
    return {
        "chain": lambda: job | plain,
        "chain after a plain task": lambda: plain | plain.clone() | job,
        "group": lambda: group(plain, job),
        "chord": lambda: chord([job, plain], plain.clone()),
        "chord of plain tasks": lambda: chord([plain, plain.clone()], job),
        "chain into a chord": lambda: plain | group(job, plain.clone()) | plain.clone(),
        "link": lambda: plain.set(link=[job]),
    }[shape]()


SHAPES = ["chain", "chain after a plain task", "group", "chord", "chord of plain tasks", "chain into a chord"]


@pytest.mark.parametrize("shape", [*SHAPES, "link"])
def test_job_in_a_canvas_waits(site, session, order_id, shape):
    build_canvas(site, shape, order_id).delay()
    until(lambda: count_waiting(site), 60)
    session.commit()
    assert site.wait_until_seen(order_id) == ["new"]


@pytest.mark.parametrize("shape", SHAPES)
def test_get_ends_the_wait_of_a_canvas(site, session, order_id, shape):
    build_canvas(site, shape, order_id).delay().get(timeout=60)
    assert site.list_seen(order_id) == [None]


@pytest.mark.parametrize("shape", [shape for shape in SHAPES if shape != "group"])
def test_get_ends_the_wait_of_a_canvas_by_its_id_alone(site, session, order_id, shape):
    last_id = build_canvas(site, shape, order_id).delay().id
    site.harness.app.AsyncResult(last_id).get(timeout=60)
    assert site.list_seen(order_id) == [None]


def test_get_ends_the_wait_of_the_job_before_a_callback(site, session, order_id):
    callback = site.tasks["nothing"].si()
    result = callback.freeze()
    site.tasks["ship"].apply_async([order_id], link=callback)
    result.get(timeout=60)
    assert site.list_seen(order_id) == [None]


def test_job_that_is_sent_by_name_waits(site, session, order_id):
    site.harness.app.send_task("ship", [order_id], task_id=order_id)
    site.wait_until_parked(order_id)
    session.commit()
    assert site.wait_until_seen(order_id) == ["new"]


@pytest.mark.parametrize("task", ["together", "batch"])
def test_bundle_leaves_out_the_jobs_whose_sender_is_open(site, session, order_id, task):
    others = [f"{order_id}-{number}" for number in range(20)]
    for number, other in enumerate(others):
        with site.harness.send_immediately():
            site.send(other, task)
        if number % 2:
            site.tasks[task].delay(order_id)
    until(lambda: count_waiting(site) == 10 and all(map(site.list_seen, others)), 60)
    session.commit()
    until(lambda: len(site.list_seen(order_id)) == 10, 60)
    assert set(site.list_seen(order_id)) == {"new"}


def test_unique_job_is_not_merged_into_a_run_that_starts_before_the_commit(site, session, order_id):
    site.send(order_id, "unique")
    with site.harness.send_immediately():
        site.tasks["unique"].delay(order_id)
    assert site.wait_until_seen(order_id) == [None]
    site.wait_until_parked(order_id)
    session.commit()
    until(lambda: "new" in site.list_seen(order_id), 60)


def test_waiting_jobs_leave_the_pool_free(site, session, order_id):
    group(site.tasks["ship"].si(order_id) for _ in range(10)).delay()
    until(lambda: count_waiting(site) == 10, 60)
    with site.harness.send_immediately():
        site.send(f"{order_id}-other")
    assert site.wait_until_seen(f"{order_id}-other") == [None]
    session.commit()
    until(lambda: site.list_seen(order_id) == ["new"] * 10, 60)
