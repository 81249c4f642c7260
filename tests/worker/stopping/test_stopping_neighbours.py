"""Stopping a task harms no other, and its dead letter says only what is known."""

from functools import partial
from uuid import uuid4

import pytest

from harness.worker.stopping.reports import MAY_HAVE_COMMITTED
from tests.ops.jobs.terminating import is_alive, is_writing, open_writing_site, start_writing
from tests.rigs.workers import until

pytestmark = pytest.mark.slow
TIME_LIMIT = 4


@pytest.fixture(scope="module")
def site(servers, tmp_path_factory):
    database = servers.databases().make()
    folder = tmp_path_factory.mktemp("neighbours")
    with open_writing_site(servers.redis_url(), database, database, folder, concurrency=4) as made:
        yield made
    servers.databases().drop(database)


def start(site, how, task="tracked", **options):
    job_id = site.shell.app.send_task(task, [how], task_id=uuid4().hex, **options).id
    site.wait_for_pid(job_id)
    return job_id


def wait_for_letter(site, job_id):
    return until(partial(site.state.letter, job_id), 90, f"a dead letter; see {site.worker.log}")


def test_task_that_returns_beside_ones_that_hold_the_gil_has_no_letter(site):
    stuck = [start(site, "gil", time_limit=TIME_LIMIT) for _ in range(3)]
    healthy = start(site, "nothing", time_limit=TIME_LIMIT + 4)
    letters = [wait_for_letter(site, stuck[0])]
    site.release(healthy)
    letters += [wait_for_letter(site, job_id) for job_id in stuck[1:]]
    until(lambda: site.worker.has_logged(f"[{healthy}] succeeded"))
    assert site.state.letter(healthy) is None
    assert all(letter.error_message.endswith(MAY_HAVE_COMMITTED) for letter in letters)
    until(lambda: not any(is_alive(site.wait_for_pid(job_id)) for job_id in stuck))


def test_task_that_times_out_in_its_success_hook_has_no_letter(site):
    succeeded = start(site, "nothing", "slow_hook", time_limit=TIME_LIMIT)
    later = start(site, "nothing", time_limit=TIME_LIMIT + 1)
    assert wait_for_letter(site, later).reason == "timed_out"
    assert site.worker.has_logged(f"exceeded for slow_hook[{succeeded}]")
    assert site.state.letter(succeeded) is None


@pytest.mark.parametrize("limit", ["time_limit", "soft_time_limit"])
def test_copy_that_is_being_fed_is_stopped_without_a_warning(site, limit):
    job_id = start(site, "copy", **{limit: TIME_LIMIT})
    assert wait_for_letter(site, job_id).reason == "timed_out"
    assert not site.worker.has_logged("may still commit")
    assert site.state.effects(job_id) == 0


def test_statement_of_an_earlier_tasks_thread_is_not_cancelled(redis_url, database, tmp_path):
    with open_writing_site(redis_url, database, database, tmp_path, concurrency=1) as site:
        with site.state.block_handlers():
            earlier = start_writing(site, "tracked", "background_thread")
            letter = wait_for_letter(site, start(site, "nothing", time_limit=TIME_LIMIT))
            assert letter.error_message.endswith(MAY_HAVE_COMMITTED)
            assert is_writing(site, earlier)
        until(lambda: site.state.effects(earlier))


def test_gevent_leaves_a_connection_that_has_returned_to_its_pool(redis_url, database, tmp_path):
    with open_writing_site(redis_url, database, database, tmp_path, pool="gevent", concurrency=4) as site:
        with site.state.block_handlers():
            timed_out = start(site, "returned_connection", time_limit=2 * TIME_LIMIT)
            terminated = start(site, "returned_connection")
            neighbour = start_writing(site, "tracked", "pool")
            site.wait_until_listed(terminated)
            assert site.terminate(terminated) == "terminated"
            assert MAY_HAVE_COMMITTED not in wait_for_letter(site, timed_out).error_message
            assert is_writing(site, neighbour)
        until(lambda: site.state.effects(neighbour))
