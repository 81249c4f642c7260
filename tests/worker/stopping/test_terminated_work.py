"""A task's statements and child processes have ended before its worker reports that it has stopped."""

import os
import signal
from contextlib import closing, suppress
from functools import partial

import psutil
import pytest

from harness.db.timeouts import cancel
from harness.worker.stopping.reports import MAY_HAVE_COMMITTED
from tests.ops.jobs.terminating import is_alive, is_writing, open_writing_site, start_writing
from tests.rigs.proxy import Proxy
from tests.rigs.workers import until

pytestmark = pytest.mark.slow
#: Seconds, which must suffice to connect on a busy machine.
TIME_LIMIT = 8


@pytest.fixture(scope="module", params=["direct", pytest.param("pooler", marks=pytest.mark.pgbouncer)])
def site(request, servers, tmp_path_factory):
    database = servers.databases().make()
    pooler = servers.own_pgbouncer(database) if request.param == "pooler" else None
    folder = tmp_path_factory.mktemp("writing")
    url = pooler.url if pooler else database
    with open_writing_site(servers.redis_url(), database, url, folder, concurrency=2) as made:
        yield made
    if pooler:
        servers.discard(pooler)
    servers.databases().drop(database)


@pytest.mark.parametrize(
    ("task", "how"),
    [
        ("own_commits", "django"),
        ("own_commits", "sqlalchemy"),
        ("tracked", "django"),
        ("tracked", "asyncpg"),
        ("tracked", "psycopg"),
        ("tracked", "async_psycopg"),
        ("tracked", "global"),
        ("tracked", "retries"),
        ("own_commits", "threads"),
    ],
)
def test_terminated_task_has_no_statement_left(site, task, how):
    with site.state.block_handlers():
        job_id = start_writing(site, task, how)
        neighbour = start_writing(site, "tracked", "sqlalchemy")
        site.wait_until_listed(job_id)
        assert site.terminate(job_id) == "terminated"
        assert not is_writing(site, job_id)
        assert is_writing(site, neighbour)
    until(lambda: site.state.effects(neighbour))
    assert site.state.effects(job_id) == 0


def test_hard_time_limit_leaves_no_statement(site):
    with site.state.block_handlers():
        job = start_writing(site, "own_commits", "django", time_limit=TIME_LIMIT)
        task = start_writing(site, "tracked", "psycopg", time_limit=TIME_LIMIT)
        for job_id in (job, task):
            assert until(partial(site.state.letter, job_id), 90).reason == "timed_out"
            assert not is_writing(site, job_id)
            assert MAY_HAVE_COMMITTED not in site.state.letter(job_id).error_message
    assert (site.state.effects(job), site.state.effects(task)) == (0, 0)


def test_dead_letter_warns_of_a_statement_that_was_not_found(site):
    with site.state.block_handlers():
        tasks = ("tracked", "own_commits")
        ids = [start_writing(site, task, "temporary_cursor", time_limit=TIME_LIMIT) for task in tasks]
        for job_id in ids:
            assert until(partial(site.state.letter, job_id), 90).error_message.endswith(MAY_HAVE_COMMITTED)
    until(lambda: not any(is_writing(site, job_id) for job_id in ids))


def test_soft_time_limit_ends_the_statement_that_it_interrupts(site):
    with site.state.block_handlers():
        job = start_writing(site, "own_commits", "psycopg", soft_time_limit=TIME_LIMIT)
        task = start_writing(site, "tracked", "psycopg", soft_time_limit=TIME_LIMIT)
        for job_id in (job, task):
            assert until(partial(site.state.letter, job_id), 90).reason == "timed_out"
            assert not is_writing(site, job_id)
    assert (site.state.effects(job), site.state.effects(task)) == (0, 0)


def test_statement_of_a_finally_block_ends_too(site):
    with site.state.block_handlers():
        job_id = start_writing(site, "own_commits", "cleanup")
        assert site.terminate(job_id) == "terminated"
        assert not is_writing(site, job_id)


def test_celerys_revoke_ends_the_statement(site):
    with site.state.block_handlers():
        job_id = start_writing(site, "own_commits", "sqlalchemy")
        site.shell.app.control.revoke(job_id, terminate=True, signal="KILL")
        until(lambda: site.state.letter(job_id), 90)
        assert not is_writing(site, job_id)


def test_pool_without_an_event_loop_ends_statements(rabbitmq_url, database, tmp_path):
    with open_writing_site(rabbitmq_url, database, database, tmp_path, no_event_loop="yes", concurrency=2) as site:
        test_hard_time_limit_leaves_no_statement(site)


def test_gevent_ends_the_statements_of_stopped_tasks(redis_url, database, tmp_path):
    with (
        open_writing_site(redis_url, database, database, tmp_path, pool="gevent", concurrency=4) as site,
        site.state.block_handlers(),
    ):
        neighbour = start_writing(site, "tracked", "green_psycopg2")
        terminated = start_writing(site, "tracked", "green_psycopg2")
        job = start_writing(site, "own_commits", "green_psycopg2", time_limit=TIME_LIMIT)
        task = start_writing(site, "tracked", "psycopg", time_limit=TIME_LIMIT)
        site.wait_until_listed(terminated)
        assert site.terminate(terminated) == "terminated"
        assert not is_writing(site, terminated)
        until(lambda: site.state.letter(job) and site.state.letter(task), 90)
        assert [is_writing(site, each) for each in (job, task, neighbour)] == [False, False, True]


@pytest.mark.parametrize("pool", ["gevent", "prefork"])
def test_terminate_waits_for_a_slow_cancel_request(redis_url, database, tmp_path, pool):
    with (
        closing(Proxy(database)) as proxy,
        open_writing_site(redis_url, database, proxy.url, tmp_path, pool=pool, concurrency=2) as site,
        site.state.block_handlers(),
    ):
        proxy.cancel_delay = 3 * cancel.TIMEOUT
        for how in ("green_psycopg2", "psycopg"):
            job_id = start_writing(site, "tracked", how)
            site.wait_until_listed(job_id)
            assert site.terminate(job_id) == "terminated"
            assert not is_writing(site, job_id)


@pytest.mark.pgbouncer
def test_gevent_ends_a_statement_through_a_pooler(servers, redis_url, database, tmp_path):
    pooler = servers.own_pgbouncer(database)
    try:
        with (
            open_writing_site(redis_url, database, pooler.url, tmp_path, pool="gevent", concurrency=2) as site,
            site.state.block_handlers(),
        ):
            neighbour = start_writing(site, "tracked", "green_psycopg2")
            job_id = start_writing(site, "tracked", "green_psycopg2")
            site.wait_until_listed(job_id)
            assert site.terminate(job_id) == "terminated"
            assert [is_writing(site, each) for each in (job_id, neighbour)] == [False, True]
    finally:
        servers.discard(pooler)


@pytest.mark.parametrize("pool", ["gevent", "prefork"])
def test_task_whose_statement_survives_is_not_reported_as_terminated(redis_url, database, tmp_path, pool):
    with (
        closing(Proxy(database)) as proxy,
        open_writing_site(redis_url, database, proxy.url, tmp_path, pool=pool, concurrency=2) as site,
        site.state.block_handlers(),
    ):
        cases = [("tracked", "green_psycopg2", False), ("tracked", "psycopg", True)]
        if pool == "prefork":  # gevent terminates no job
            cases.append(("own_commits", "green_psycopg2", True))
        for task, how, is_confirmed in cases:
            proxy.drops_cancels = is_confirmed
            proxy.ignores_cancels = not is_confirmed
            job_id = start_writing(site, task, how)
            site.wait_until_listed(job_id)
            assert (site.terminate(job_id), is_writing(site, job_id)) == ("requested", True), (task, how)


def test_terminate_waits_for_the_finally_block_of_a_greenlet(redis_url, database, tmp_path):
    with open_writing_site(redis_url, database, database, tmp_path, pool="gevent", concurrency=2) as site:
        job_id = site.start("tracked", "slow_cleanup")
        site.wait_until_listed(job_id)
        assert site.terminate(job_id) == "terminated"
        assert site.state.effects(job_id) == 1


@pytest.mark.xfail(strict=True, raises=AssertionError, reason="Celery's revoke does not say whether it found the task")
def test_terminate_is_too_late_for_a_greenlet_that_returns_first(redis_url, database, tmp_path):
    with open_writing_site(redis_url, database, database, tmp_path, pool="gevent", concurrency=2) as site:
        job_id = site.start("tracked", "blocked_hub")
        site.wait_until_listed(job_id)
        site.release(job_id)
        assert site.terminate(job_id, code=4) == "too_late"


@pytest.mark.parametrize("pool", ["gevent", "prefork"])
def test_worker_outlives_a_server_that_ignores_cancel_requests(redis_url, database, tmp_path, pool):
    with (
        closing(Proxy(database)) as proxy,
        open_writing_site(redis_url, database, proxy.url, tmp_path, pool=pool, concurrency=2) as site,
        site.state.block_handlers(),
    ):
        proxy.ignores_cancels = True
        tasks = [start_writing(site, "tracked", how, time_limit=TIME_LIMIT) for how in ("green_psycopg2", "psycopg")]
        for job_id in tasks:
            assert until(partial(site.state.letter, job_id), 90).reason == "timed_out"
            assert MAY_HAVE_COMMITTED in site.state.letter(job_id).error_message
        until(lambda: site.worker.log.read_text().count("may still commit") >= len(tasks))


def test_only_the_runs_own_child_processes_are_ended(redis_url, database, tmp_path):
    def read_pid(name):
        return int(until(lambda: (tmp_path / name).exists() and (tmp_path / name).read_text(), 90, name))

    with open_writing_site(redis_url, database, database, tmp_path, concurrency=1) as site:
        site.send("tracked", "helper")
        job_id = site.send("own_commits", "shell")
        pids = {name: read_pid(name) for name in ("detached", "earlier", "shell", "grandchild", "deaf")}
        try:
            assert site.terminate(job_id) == "terminated"
            assert [name for name, pid in pids.items() if is_alive(pid)] == ["detached", "earlier"]
            assert psutil.Process(pids["earlier"]).status() != psutil.STATUS_STOPPED
        finally:
            with suppress(ProcessLookupError):
                os.killpg(pids["detached"], signal.SIGKILL)
