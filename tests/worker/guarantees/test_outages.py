"""Database and broker outages lose no job, duplicate no effect and consume no attempt."""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from uuid import uuid4

import pytest
from celery import Celery
from kombu import Connection

from tests.rigs.proxy import Proxy
from tests.rigs.queues import messages
from tests.rigs.servers import Postgres, RabbitMQ, Servers, Service
from tests.rigs.silent_proxy import Link, SilentProxy
from tests.rigs.workers import ForkedWorker, State, Worker, client, on_one_broker, until

AWAY = 20.0
Start = Callable[[str, str], Worker]


@pytest.fixture
def start_on(tmp_path: Path) -> Iterator[Start]:
    """Provide a function that starts a worker on a given broker and database."""
    started: list[Worker] = []

    def start(broker: str, database: str) -> Worker:
        started.append(ForkedWorker(broker, database, tmp_path / f"worker{len(started)}.log"))
        return started[-1].start()

    yield start
    for worker in started:
        worker.end()


@pytest.fixture
def own_state(own_database: str) -> Iterator[State]:
    state = State(own_database)
    yield state
    state.close()


def test_jobs_survive_postgres_outage_under_load(
    start_on: Start, own_postgres: Postgres, own_database: str, own_state: State, broker_url: str, sender: Celery
) -> None:
    worker = start_on(broker_url, own_database)
    sent: list[str] = []
    over = threading.Event()

    def send() -> None:
        while not over.wait(0.1):
            sent.append(uuid4().hex)
            sender.send_task("credit", kwargs={"pause": 0.02}, task_id=sent[-1])

    load = threading.Thread(target=send)
    load.start()
    try:
        until(lambda: own_state.sql("SELECT 1 FROM ledger"), 30, "the first effects")
        # Stop gracefully on one broker and kill on the other.
        (own_postgres.kill if broker_url.startswith("redis") else own_postgres.stop)()
        over.wait(AWAY)
        own_postgres.start()
        before = len(sent)
        until(lambda: len(sent) > before + 20, 30, "load after the outage")
    finally:
        over.set()
        load.join()
    until(lambda: own_state.sql("SELECT count(*) FROM ledger")[0][0] >= len(sent), 60, "each job's effect")
    until(lambda: messages(broker_url) == 0, 20, "the queue is drained")
    until(lambda: not own_state.sql("SELECT 1 FROM core.inbox"), 20, "the inbox is empty")
    rows = own_state.sql("SELECT job_id FROM ledger")
    assert sorted(row.job_id for row in rows) == sorted(sent)
    fences = own_state.sql("SELECT job_id, state FROM core.processed_jobs")
    assert {tuple(row) for row in fences} == {(job_id, "done") for job_id in sent}
    assert own_state.letters() == []
    text = worker.text()
    deferred = [line for line in text.splitlines() if " deferred job_id=" in line]
    failed = [line for line in deferred if "error_type=Busy" not in line and " attempt=0 " not in line]
    assert failed == [], "no attempt was consumed"
    # Only the two held jobs may be delivered again, after the visibility timeout or a recount.
    assert text.count("] received") <= len(sent) + 10
    assert len(text.splitlines()) <= 4 * len(sent) + 200


def test_postgres_outage_does_not_count_towards_time_limit(
    start_on: Start, own_postgres: Postgres, own_database: str, own_state: State, broker_url: str, sender: Celery
) -> None:
    """The worker holds the message instead of returning it to the broker."""
    worker = start_on(broker_url, own_database)
    job_id = uuid4().hex
    own_postgres.kill()
    sender.send_task("credit", task_id=job_id, time_limit=8, soft_time_limit=6)
    until(lambda: worker.text().count("database unavailable, holding the message") > 1, 60, "it was redelivered")
    time.sleep(5)
    own_postgres.start()
    until(lambda: own_state.settled(job_id), 60, "the job ends")
    assert (own_state.fence(job_id), own_state.effects(job_id), own_state.letters()) == ("done", 1, [])
    text = worker.text()
    assert "imeLimitExceeded" not in text
    deferred = [line for line in text.splitlines() if " deferred job_id=" in line]
    if broker_url.startswith("amqp"):
        assert (text.count("] received"), deferred) == (1, [])
    else:  # the tests' visibility timeout is shorter than the outage, and the copy may meet the original at the fence
        assert [line for line in deferred if "error_type=Busy" not in line] == []
    until(lambda: messages(broker_url) == 0, 20, "the queue is drained")


def test_postgres_killed_before_crash_is_recorded(
    start_on: Start, own_postgres: Postgres, own_database: str, own_state: State, broker_url: str, sender: Celery
) -> None:
    worker = start_on(broker_url, own_database)
    job_id = uuid4().hex
    sender.send_task("kills_child", kwargs={"times": 1, "pause": 1.5}, task_id=job_id)
    running_query = (
        "SELECT 1 FROM pg_stat_activity WHERE state = 'idle in transaction' AND query LIKE 'INSERT INTO ledger%'"
    )
    until(lambda: own_state.sql(running_query), 20, "its last statement is done")
    own_postgres.kill()
    until(lambda: worker.has_logged("exited with 'signal 9 (SIGKILL)'"), 20, "the child died")
    until(lambda: worker.has_logged("database unavailable, holding the message"), 20, "the message is held")
    own_postgres.start()
    until(lambda: own_state.settled(job_id), 60, "the job ends")
    assert (own_state.fence(job_id), own_state.effects(job_id)) == ("done", 1)
    assert own_state.letters() == []
    until(lambda: messages(broker_url) == 0, 20, "the queue is drained")


@pytest.fixture(scope="module")
def own_rabbitmq(servers: Servers) -> Iterator[RabbitMQ]:
    """A private RabbitMQ for two tests, with a four-second consumer timeout that is checked every second."""
    server = servers.own_rabbitmq("{consumer_timeout, 4000}, {channel_tick_interval, 1000}")
    yield server
    servers.discard(server)


def test_job_survives_rabbitmq_consumer_timeout(
    start_on: Start, own_rabbitmq: RabbitMQ, database: str, state: State
) -> None:
    """RabbitMQ closes the channel. The job continues and the worker opens a new one."""
    url = own_rabbitmq.url
    worker = start_on(url, database)
    sender = client(url)
    long, after = uuid4().hex, uuid4().hex
    sender.send_task("credit", kwargs={"pause": 9.0}, task_id=long)
    until(lambda: worker.has_logged("delivery acknowledgement on channel"), 30, "the channel is closed")
    sender.send_task("credit", task_id=after)
    for job_id in (long, after):
        until(lambda job_id=job_id: state.settled(job_id), 60, "it ends")
        assert (state.fence(job_id), state.effects(job_id)) == ("done", 1)
    until(lambda: messages(url) == 0, 20, "the queue is drained")
    assert worker.alive
    assert worker.text().count(" ready.") == 1
    worker.wait_for_log(f" completed job_id={long}")
    assert worker.text().count(f" completed job_id={long}") == 1
    assert state.letters() == []
    worker.stop()
    sender.close()


def test_running_job_and_due_retry_survive_broker_outage(
    start_on: Start, own_broker: Service, database: str, state: State
) -> None:
    """Both cases share one restart, because RabbitMQ is slow to boot."""
    worker = start_on(own_broker.url, database)
    sender = client(own_broker.url)
    retried, working, after = (uuid4().hex for _ in range(3))
    sender.send_task("later", kwargs={"delay": 8}, task_id=retried)
    until(lambda: getattr(state.inbox(retried), "attempts", 0) == 1, 20, "the retry waits")
    with Connection(own_broker.url, transport_options={"confirm_publish": True}) as connection:
        connection.SimpleQueue("others").put("kept")
    with state.block_handlers():
        sender.send_task("credit", task_id=working)
        until(state.running, 30, "the job is running")
        url, pid, noticed = own_broker.url, own_broker.pid, worker.text().count("Connection to broker lost")
        own_broker.kill()
    assert not own_broker.running
    assert state.fence(retried) == "waiting"
    until(lambda: state.fence(working) == "done", 20, "the work ends without the broker")
    until(lambda: worker.text().count("Connection to broker lost") > noticed, 20, "the worker has noticed")
    due = "SELECT 1 FROM core.inbox WHERE job_id = :id AND available_at < now() AND relay_error IS NOT NULL"
    until(lambda: state.sql(due, id=retried), 30, "the retry is due, and the relay has tried")
    own_broker.start()
    assert own_broker.url == url
    assert own_broker.pid != pid
    sender.send_task("credit", task_id=after)
    for job_id in (retried, working, after):
        until(lambda job_id=job_id: state.settled(job_id), 60, "it ends")
        assert (state.fence(job_id), state.effects(job_id)) == ("done", 1)
    with Connection(own_broker.url) as connection, connection.SimpleQueue("others") as queue:
        assert queue.get(timeout=30).payload == "kept", "a confirmed message outlives the broker's death"
    assert worker.alive
    assert state.letters() == []
    sender.close()


@pytest.fixture
def proxy(database: str) -> Iterator[Proxy]:
    made = Proxy(database)
    yield made
    made.close()


def test_lost_commit_response_leaves_one_effect(
    start_on: Start, broker_url: str, sender: Celery, state: State, proxy: Proxy
) -> None:
    worker = start_on(broker_url, proxy.url)
    cases = [
        ("credit", {}, "INTO ledger", "done"),
        ("fails_until", {"good": 2}, "INSERT INTO core.inbox", "done"),
        ("permanent", {}, "INSERT INTO core.dead_letters", "dead"),
    ]
    for forward in (True, False):
        for task, kwargs, words, end in cases:
            job_id = uuid4().hex
            cut = proxy.cut(job_id, words, forward=forward)
            sender.send_task(task, kwargs=kwargs, task_id=job_id)
            until(cut.done.is_set, 20, f"{task}: the connection is cut")
            until(lambda job_id=job_id: state.settled(job_id), 30, f"{task} ends")
            done = end == "done"
            assert (state.fence(job_id), state.effects(job_id)) == (end, int(done)), (task, forward)
            letters = state.sql("SELECT attempts FROM core.dead_letters WHERE job_id = :id", id=job_id)
            assert [tuple(row) for row in letters] == ([] if done else [(1,)]), (task, forward)
    until(lambda: messages(broker_url) == 0, 20, "the queue is drained")
    worker.stop()
    assert messages(broker_url) == 0


@pytest.mark.usefixtures("odd_jobs", "no_redelivery")
def test_lost_connection_counts_a_delivery_but_no_attempt(
    start_worker: Callable[..., Worker], sender: Celery, state: State
) -> None:
    start_worker(harness_lease=300, harness_recount_lease=300)  # an expired lease would add a delivery
    twice, ever, elsewhere = uuid4().hex, uuid4().hex, uuid4().hex
    sender.send_task("kills_connection", kwargs={"times": 2}, task_id=twice)
    sender.send_task("kills_connection", task_id=ever)
    sender.send_task("asks_elsewhere", task_id=elsewhere)
    until(lambda: all(map(state.settled, (twice, ever, elsewhere))), 60, "all end")
    assert [row.note for row in state.sql("SELECT note FROM ledger")] == ["try 1, delivery 3"]
    letter = state.letter(ever)
    assert letter.reason == "crashed"
    assert "5 times" in letter.error_message
    assert "terminating connection due to administrator command" in letter.error_message
    assert len(letter.failures) == 1
    letter = state.letter(elsewhere)
    assert (letter.reason, letter.attempts, letter.deliveries) == ("exhausted", 5, 1)
    assert "server closed the connection unexpectedly" in letter.error_message


@pytest.mark.usefixtures("worker")
def test_blocked_duplicate_is_deferred_without_an_attempt(
    sender: Celery, state: State, worker: Worker, broker_url: str
) -> None:
    job_id = uuid4().hex
    started = time.monotonic()
    with state.block_handlers():
        for _ in range(2):
            sender.send_task("credit", task_id=job_id)
        row = until(lambda: state.inbox(job_id), 20, "the duplicate is deferred")
        assert (row.attempts, row.failures) == (0, [])
        assert state.effects(job_id) == 0
    assert time.monotonic() - started >= 3, "not before fence_wait"
    until(lambda: state.fence(job_id) == "done" and state.inbox(job_id) is None, 30, "the row is closed")
    until(lambda: messages(broker_url) == 0, 20, "the queue is drained")
    assert state.effects(job_id) == 1
    assert state.letters() == []
    until(lambda: worker.has_logged(" duplicate job_id="), 20, "then it is a duplicate")
    worker.wait_for_log(" completed job_id=")
    assert worker.text().count(" completed job_id=") == 1


@on_one_broker
@pytest.mark.parametrize("pool", ["prefork", "solo"])
def test_worker_that_holds_a_message_in_an_outage_exits_at_sigterm(
    own_postgres: Postgres, own_database: str, broker_url: str, sender: Celery, tmp_path: Path, pool: str
) -> None:
    worker = ForkedWorker(broker_url, own_database, tmp_path / "log", options=["-P", pool], harness_outage_hold=900)
    try:
        worker.start()
        own_postgres.kill()
        sender.send_task("credit", task_id="held", time_limit=600, soft_time_limit=500)
        worker.wait_for_log("database unavailable, holding the message")
        worker.terminate()
        assert worker.process.wait(30) == 0
    finally:
        worker.end()
    assert messages(broker_url) == 1


@pytest.mark.parametrize(("pool", "adapter"), [("prefork", "django"), ("threads", "sessions")])
def test_worker_that_holds_a_message_for_a_silent_server_exits_at_sigterm(
    database: str, state: State, redis_url: str, tmp_path: Path, pool: str, adapter: str
) -> None:
    with closing(SilentProxy(database)) as proxy, client(redis_url) as sender:
        options = {"options": ["-P", pool], "environment": {"TEST_ADAPTER": adapter}, "harness_outage_hold": 900}
        worker = ForkedWorker(redis_url, proxy.url, tmp_path / "log", concurrency=1, **options)
        try:
            worker.start()

            def fall_silent_at_the_fence(link: Link, data: bytes) -> None:
                if b"'silenced'" in data:
                    proxy.accepting.clear()
                    proxy.shut_open_links()

            proxy.on_request = fall_silent_at_the_fence
            sender.send_task("credit", task_id="silenced", time_limit=600, soft_time_limit=500)
            until(lambda: not proxy.accepting.is_set())
            worker.terminate()
            assert worker.process.wait(30) == 0
        finally:
            worker.end()
    assert (messages(redis_url), state.effects("silenced")) == (1, 0)


def test_stopping_worker_waits_for_a_silent_queue_only_once(database: str, state: State, tmp_path: Path) -> None:
    with closing(SilentProxy(database)) as proxy:
        worker = ForkedWorker("harness://", proxy.url, tmp_path / "log", concurrency=1)
        try:
            worker.start()
            proxy.accepting.clear()
            proxy.shut_open_links()
            worker.terminate()
            assert worker.process.wait(30) == 0
        finally:
            worker.end()
    assert worker.has_logged("PostgreSQL does not answer, and the worker is shutting down")


def test_running_job_outlasts_a_silence_during_the_shutdown(
    database: str, state: State, redis_url: str, tmp_path: Path
) -> None:
    with closing(SilentProxy(database)) as proxy, client(redis_url) as sender:
        worker = ForkedWorker(redis_url, proxy.url, tmp_path / "log", concurrency=1, options=["-P", "threads"])
        try:
            worker.start()
            with state.block_handlers():
                sender.send_task("credit", task_id="running")
                until(lambda: state.sql("SELECT FROM pg_locks WHERE relation = 'ledger'::regclass AND NOT granted"))
                worker.terminate()
                proxy.accepting.clear()
                proxy.shut_open_links()
                worker.wait_for_log("PostgreSQL does not answer, and the worker is shutting down")
                proxy.resume()
            assert worker.process.wait(60) == 0
        finally:
            worker.end()
    assert (state.fence("running"), state.effects("running")) == ("done", 1)
