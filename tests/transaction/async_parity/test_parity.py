"""Async work that completes in a plain task completes in a job: the other side receives the same from both."""

from contextlib import ExitStack, closing
from uuid import uuid4

import pytest
import redis
from kombu import Connection

from tests.rigs.workers import ForkedWorker, State, client, until
from tests.transaction.async_parity.peers import Http, Nats, serve

RUNS = 3
JOBS = ("atomic", "own")
LEFTOVERS = (
    "ends_with_buffered_write",
    "ends_with_thread",
    "ends_with_executor_call",
    "decorator_owns_task_group",
    "decorator_gathers",
    "base_class_passes_on",
)
CLIENTS = tuple(f"shares_{name}" for name in ("httpx", "aiohttp", "redis", "nats", "psycopg_pool", "own_client"))


class Site(ForkedWorker):
    app = "tests.transaction.async_parity.app"

    def run(self, task, key, **headers):
        """Run a task to its end. Return the dead letter of a job, if it has one."""
        task_id = self.client.send_task(task, [key], headers=headers).id
        if task.endswith("-plain"):
            assert until(lambda: self.redis.get(f"ended-{task_id}"), 60) == b"SUCCESS", self.text()[-3000:]
            return None
        until(lambda: self.state.settled(task_id), 60, f"{task} ends, see {self.log}")
        return self.state.letter(task_id)

    def count(self, key):
        """Count how often any server has received `key`."""
        received = self.http.received + self.nats.received
        return received.count(key) + self.state.effects(key) + int(self.redis.get(key) or 0)

    def complete(self, task, runs=RUNS):
        """Run a task several times, and return how often its key has arrived."""
        key = uuid4().hex
        for _ in range(runs):
            letter = self.run(task, key)
            assert letter is None, letter.traceback
        until(lambda: self.count(key) >= runs, 20, f"{runs} messages from {task}")
        return self.count(key)


def pytest_generate_tests(metafunc):
    if "pattern" in metafunc.fixturenames:
        metafunc.parametrize("pattern", metafunc.cls.patterns)


@pytest.mark.parametrize("kind", JOBS)
class Patterns:
    #: The kind of loop that the application sets in `worker_process_init`.
    loop = ""

    @pytest.fixture(scope="class")
    @classmethod
    def site(cls, servers, tmp_path_factory):
        with ExitStack() as stack:
            url, broker = servers.databases().make(), servers.redis_url()
            stack.callback(servers.databases().drop, url)
            http, nats = stack.enter_context(serve(Http)), stack.enter_context(serve(Nats))
            variables = {"ADAPTER": cls.adapter, "LOOP": cls.loop, "HTTP_PEER": http.address, "NATS_PEER": nats.address}
            site = Site(broker, url, tmp_path_factory.mktemp("parity") / "log", concurrency=1, environment=variables)
            site.http, site.nats = http, nats
            site.state = stack.enter_context(closing(State(url)))
            site.client = stack.enter_context(client(broker))
            site.redis = stack.enter_context(redis.from_url(broker))
            stack.callback(site.end)
            yield site.start()

    def test_job_delivers_what_a_plain_task_delivers(self, site, pattern, kind):
        assert site.complete(f"{pattern}-plain") == site.complete(f"{pattern}-{kind}") == RUNS

    def test_task_that_has_to_be_cancelled_cleans_up_and_fails_its_job(self, site, kind):
        letter = site.run(f"leaves_heartbeat-{kind}", key := uuid4().hex)
        assert "Heartbeat.beat(), which had to be cancelled" in letter.error_message
        assert site.count(key) == 1

    @pytest.mark.parametrize("name", ["catches_limit", "catches_limit_around_task_group", "catches_limit_in_driver"])
    def test_job_that_catches_its_soft_limit_commits(self, site, name, kind):
        assert site.complete(f"{name}-{kind}", runs=1) == 1

    @pytest.mark.parametrize("name", ["swallows_cancellation", "child_swallows_cancellation", "blocks_past_limit"])
    def test_job_that_does_not_catch_its_soft_limit_rolls_back(self, site, name, kind):
        letter = site.run(f"{name}-{kind}", key := uuid4().hex)
        assert (letter and letter.reason) == "timed_out"
        assert kind == "own" or site.count(key) == 0


class OnOneLoop(Patterns):
    def test_shared_session_notices_a_closed_connection(self, site, kind):
        for _ in range(RUNS):
            assert site.complete(f"shares_aiohttp-{kind}", runs=1) == 1
            site.http.close_connections()

    def test_request_is_visible_in_a_thread(self, site, kind):
        assert site.complete(f"reads_request_in_thread-{kind}", runs=1) == 1


class TestAsyncEngine(OnOneLoop):
    adapter = "async-asyncpg"
    patterns = ("ends_with_thread", "decorator_owns_task_group", "shares_nats", "returns_from_generator")


@pytest.mark.slow
class TestSyncEngine(OnOneLoop):
    adapter = "own-psycopg2"
    patterns = (*LEFTOVERS, *CLIENTS, "base_class_runs_coroutine")

    def test_jobs_share_an_aio_pika_connection_as_plain_tasks_do(self, site, rabbitmq_url, kind):
        for task in ("shares_aio_pika-plain", f"shares_aio_pika-{kind}"):
            with Connection(rabbitmq_url) as connection, connection.SimpleQueue(key := uuid4().hex) as queue:
                assert [site.run(task, key, amqp_url=rabbitmq_url) for _ in range(RUNS)] == [None] * RUNS
                assert queue.qsize() == RUNS


@pytest.mark.slow
class TestApplicationLoop(OnOneLoop):
    adapter = "async-psycopg"
    loop = "asyncio"
    patterns = (*LEFTOVERS, *CLIENTS, "returns_from_generator", "uses_client_from_startup")


class TestUvloop(TestApplicationLoop):
    adapter = "async-asyncpg"
    loop = "uvloop"


@pytest.mark.slow
class TestDjango(Patterns):
    adapter = "django-psycopg"
    patterns = (*LEFTOVERS, "base_class_runs_coroutine")
