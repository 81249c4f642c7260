"""A second message with a job's ID leaves the status that its hooks keep as it was."""

from uuid import uuid4

import pytest

from harness import Permanent
from tests.rigs.apps.shop import run
from tests.rigs.workers import until
from tests.worker.pool.status_row_app import define


@pytest.fixture(scope="module")
def shop(servers, tmp_path_factory):
    with run(define, servers, tmp_path_factory.mktemp("status")) as shop:
        yield shop


def send_in_turn(shop, job, *outcomes):
    """Send one ID with each argument, and return it once the worker has finished with the last message."""
    job_id = uuid4().hex
    for count, outcome in enumerate(outcomes, 1):
        job.apply_async((outcome,), task_id=job_id)
        until(lambda: shop.worker.text().count(f"postrun of {job_id}") == count, 60)  # noqa: B023
    return job_id


def read_stored_result(shop, job_id):
    return shop.state.sql("SELECT result FROM core.processed_jobs WHERE job_id = :id", id=job_id)[0][0]


def test_duplicate_passes_the_first_result_to_on_success(shop):
    assert shop.notes(send_in_turn(shop, shop.report, "json", "json")) == ["running", "done {'total': 3}"] * 2


def test_message_of_a_dead_job_sends_signals_but_calls_no_hook(shop):
    assert shop.notes(send_in_turn(shop, shop.report, "fail", "fail")) == ["running", "failed"]


@pytest.mark.parametrize("first", ["json", "fail"])
def test_message_that_reuses_an_id_calls_no_hook_under_that_id(shop, first):
    assert len(shop.notes(send_in_turn(shop, shop.report, first, "large"))) == 2


def test_replay_of_a_dead_job_calls_its_hooks(shop):
    job_id = send_in_turn(shop, shop.report, "fail")
    shop.harness.dead_letters().replay(shop.state.letter(job_id).id)
    until(lambda: len(shop.notes(job_id)) == 4, 60)
    assert shop.notes(job_id) == ["running", "failed"] * 2


@pytest.mark.parametrize(("job", "outcome"), [("ignored", "json"), ("report", "large"), ("report", "object")])
def test_duplicate_calls_no_hook_if_its_result_was_not_stored(shop, job, outcome):
    job_id = send_in_turn(shop, getattr(shop, job), outcome, outcome)
    assert (len(shop.notes(job_id)), read_stored_result(shop, job_id)) == (2, None)
    assert "done None" not in shop.notes(job_id)


@pytest.mark.parametrize(("outcome", "hooks"), [("object", 1), ("json", 2)])
def test_applied_duplicate_calls_its_success_hook_only_with_the_first_result(shop, outcome, hooks):
    job_id = uuid4().hex
    for _ in range(2):
        assert not shop.report.apply([outcome], task_id=job_id).failed()
    assert len([note for note in shop.notes(job_id) if note.startswith("done")]) == hooks


def test_duplicate_of_a_job_that_returns_none_calls_its_hooks_despite_ignore_result(shop):
    assert shop.notes(send_in_turn(shop, shop.ignored, "none", "none")) == ["running", "done None"] * 2


def test_duplicate_passes_the_first_result_to_a_receiver_of_that_task(shop):
    assert shop.notes(send_in_turn(shop, shop.watched, "json", "json")) == ["{'total': 3}"] * 2


def test_receiver_for_all_tasks_stores_no_result(shop):
    assert read_stored_result(shop, send_in_turn(shop, shop.unwatched, "json")) is None


@pytest.mark.parametrize(
    ("job", "args", "kwargs"),
    [("supplied_twice", (1,), {}), ("supplied_twice", (), {"n": 1}), ("supplied_first", (1,), {})],
)
def test_session_that_a_decorator_also_passes_fails_with_the_fix(shop, job, args, kwargs):
    job_id = getattr(shop, job).apply_async(args, kwargs).id
    shop.wait_for_outcomes(job_id, 1)
    assert "The harness supplies 'db' too" in str((shop.state.inbox(job_id) or shop.state.letter(job_id)).failures)


def test_decorator_keeps_its_session_as_the_error_advises(shop):
    job_id = send_in_turn(shop, shop.as_advised, 7, 7)
    assert shop.notes(job_id) == ["7"]


@pytest.mark.xfail(strict=True, raises=AssertionError, reason="Celery stores STARTED before the fence is read")
def test_message_of_a_dead_job_keeps_its_stored_exception_with_track_started(servers, tmp_path):
    with run(define, servers, tmp_path, result_backend=servers.redis_url(), task_track_started=True) as shop:
        job_id = send_in_turn(shop, shop.unwatched, "fail", "fail")
        error = shop.unwatched.backend.get_task_meta(job_id)["result"]
    assert isinstance(error, Permanent)
