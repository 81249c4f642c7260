"""Transactional sending from a producer: `harness.sending()`, `enqueue` of a canvas, and the outbox."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from types import SimpleNamespace

import pytest
from celery import Celery, chain, chord, group, shared_task
from kombu import Exchange, Queue
from kombu.exceptions import OperationalError
from sqlalchemy import event
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from harness import InvalidPayload, JobTask, UsageError
from harness.brokers.messages import TENANT
from harness.brokers.outbox import publish_stored
from harness.ops.metrics import queries as counts
from harness.relay.leasing import Dispatch
from harness.store.pauses import What
from harness.worker.sidecars.forwarder import MAX_REJECTIONS, Forwarder
from tests.jobs.enqueue.conftest import Shop
from tests.rigs.servers import run_sql
from tests.rigs.workers import on_one_broker, until


@pytest.fixture(autouse=True)
def whole_batches(monkeypatch):
    """Keep a slow connection to the broker from ending a batch early."""
    monkeypatch.setattr("harness.worker.sidecars.forwarder.BATCH_TIMEOUT", 3600)


@pytest.fixture
def live(database, broker_url):
    with closing(Shop(database)) as shop:
        shop.app.conf.broker_write_url = shop.app.conf.broker_read_url = broker_url
        yield shop
        shop.app.close()


def tasks(shop):
    return [row.task for row in shop.rows()]


def forward(shop):
    with closing(Forwarder(shop.harness)) as forwarder:
        return forwarder()


def receive(shop, queue):
    with shop.app.connection_for_read() as connection:
        return list(iter(lambda: Queue(queue)(connection.default_channel).get(no_ack=True), None))


def test_messages_follow_commits_rollbacks_and_savepoints(shop):
    with shop.session() as session, shop.harness.sending(session):
        shop.app.send_task("rolled_back")
        session.rollback()
        result = shop.credit.delay(points=2)
        with suppress(KeyError), session.begin_nested():
            shop.app.send_task("savepoint")
            raise KeyError
        shop.app.send_task("plain")
        with shop.harness.send_immediately():
            shop.app.send_task("immediate", queue="sent-immediately")
        assert tasks(shop) == []
        session.commit()
    shop.app.send_task("afterwards", queue="sent-immediately")
    assert tasks(shop) == ["credit", "plain"]
    assert shop.rows()[0].job_id == result.id
    assert [message.headers["task"] for message in receive(shop, "sent-immediately")] == ["immediate", "afterwards"]


@pytest.mark.parametrize("driver", ["asyncpg", "psycopg"])
def test_async_session_follows_savepoints(shop, driver):
    async def request():
        engine = create_async_engine(shop.url.set(drivername=f"postgresql+{driver}"))
        async with AsyncSession(engine) as session:
            with shop.harness.sending(session):
                shop.app.send_task("rolled_back")
                await session.rollback()
                shop.credit.apply_async(countdown=5)
                outer = await session.begin_nested()
                async with session.begin_nested():
                    shop.app.send_task("inner")
                shop.app.send_task("outer")
                await outer.rollback()
                async with session.begin_nested():
                    shop.app.send_task("kept")
                event.listen(session.sync_session, "before_commit", lambda _: shop.app.send_task("listener"))
                await session.commit()
        await engine.dispose()

    asyncio.run(request())
    assert sorted(tasks(shop)) == ["credit", "kept", "listener"]


def test_commit_listeners_can_send(shop):
    with shop.session() as session, shop.harness.sending(session):
        event.listen(session, "before_commit", lambda _: shop.app.send_task("before"))
        event.listen(session, "after_commit", lambda _: shop.app.send_task("after"))
        session.commit()
    assert tasks(shop) == ["before", "after"]


@pytest.mark.parametrize("protocol", [1, 2])
def test_outbox_publishes_what_celery_would_have(live, protocol):
    live.app.conf.update(task_protocol=protocol, task_send_sent_event=True)
    queue = Queue("reports", Exchange("topics", "topic"), "report.#", queue_arguments={"x-max-priority": 9})
    options = {"task_id": "same", "retries": 2, "priority": 3, "compression": "zlib", "headers": {"trace": "1"}}

    def send():
        live.app.send_task("plain", [1], queue=queue, routing_key="report.pdf", **options)

    with live.begin() as session, live.harness.sending(session):
        send()
        send()
    forward(live)
    send()
    seen = [
        (each.body, each.headers, each.content_type, each.properties["priority"], each.delivery_info["routing_key"])
        for each in receive(live, "reports")
    ]
    assert seen == [seen[-1]] * 3
    assert tasks(live) == []


def send_copies(shop, count, **options):
    """Fill the outbox with copies of one message, which is much faster than sending each."""
    with shop.begin() as session, shop.harness.sending(session):
        shop.app.send_task("plain", **options)
    columns = "service, consumer, task, body, content_type, content_encoding, headers, properties, queue, priority"
    shop.state.sql(
        f"INSERT INTO core.inbox ({columns}, job_id) SELECT {columns}, gen_random_uuid() "
        "FROM (SELECT * FROM core.inbox ORDER BY id DESC LIMIT 1) last, generate_series(2, :count)",
        count=count,
    )


def test_fan_out_does_not_hold_up_another_queue(live):
    send_copies(live, 1500, queue="bulk")
    send_copies(live, 1, queue="urgent")
    send_copies(live, 1500, queue="bulk")
    forward(live)
    assert len(receive(live, "urgent")) == 1


@on_one_broker
def test_fan_out_does_not_hold_up_another_queue_on_a_slow_broker(live, monkeypatch):
    monkeypatch.setattr("harness.worker.sidecars.forwarder.BATCH_TIMEOUT", 0)
    send_copies(live, 10, queue="bulk")
    send_copies(live, 1, queue="urgent")
    assert forward(live)
    assert (len(receive(live, "urgent")), len(live.rows())) == (1, 9)


@on_one_broker
def test_slow_batch_keeps_its_transaction_active(live, database, monkeypatch):
    writers = "pg_stat_activity WHERE datname = current_database() AND backend_xid IS NOT NULL"
    active_at = set()
    for queue in ("a", "b", "c"):
        send_copies(live, 1, queue=queue)
    monkeypatch.setattr("harness.worker.sidecars.forwarder.KEEP_ALIVE", 0)
    monkeypatch.setattr(
        "harness.worker.sidecars.forwarder.publish_stored",
        lambda *_: active_at.update(run_sql(database, f"SELECT max(query_start) FROM {writers}")),
    )
    forward(live)
    assert (len(active_at), live.rows()) == (3, [])


def test_fan_out_does_not_hold_up_a_higher_priority(live, broker_url):
    low, high = (9, 0) if broker_url.startswith("redis") else (0, 9)
    send_copies(live, 300, queue="shared", priority=low)
    send_copies(live, 1, queue="shared", priority=high)
    forward(live)
    assert receive(live, "shared")[0].properties["priority"] == high


@on_one_broker
@pytest.mark.parametrize("error", [ValueError("rejected"), PermissionError("no access")], ids=repr)
def test_urgent_backlog_for_an_unusable_queue_does_not_hold_up_another(live, monkeypatch, error):
    def publish(app, producer, message):
        if message.queue == "unusable":
            raise error
        publish_stored(app, producer, message)

    monkeypatch.setattr("harness.worker.sidecars.forwarder.publish_stored", publish)
    monkeypatch.setattr("harness.worker.sidecars.forwarder.REFUSED_DELAY", 3600)
    monkeypatch.setitem(vars(live.harness), "settings", live.harness.settings.model_copy(update={"relay_batch": 3}))
    with live.session() as session, live.harness.sending(session):
        for _ in range(30):
            live.app.send_task("plain", queue="unusable", priority=0)
        live.app.send_task("plain", queue="usual", priority=1)
        session.commit()
    with closing(Forwarder(live.harness)) as forwarder:
        for _ in range(3):
            with suppress(PermissionError):
                forwarder()
    assert "usual" not in {row.queue for row in live.rows()}


@on_one_broker
def test_several_unusable_queues_do_not_take_turns_holding_up_another(live, monkeypatch):
    def publish(app, producer, message):
        if message.queue != "usual":
            raise PermissionError("no access")
        publish_stored(app, producer, message)

    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr("harness.relay.lanes.time", clock)
    monkeypatch.setattr("harness.worker.sidecars.forwarder.publish_stored", publish)
    for number in range(6):
        send_copies(live, 30, queue=f"unusable{number}", priority=0)
    send_copies(live, 1, queue="usual", priority=1)
    with closing(Forwarder(live.harness)) as forwarder:
        for _ in range(2 * 6 + 1):
            clock.now += 3  # the relay's longest wait after a failure
            with suppress(PermissionError):
                forwarder()
    assert "usual" not in {row.queue for row in live.rows()}


@on_one_broker
def test_large_messages_are_forwarded_a_few_at_a_time(live, monkeypatch):
    monkeypatch.setattr("harness.relay.outbox.BATCH_BYTES", 1)
    send_copies(live, 3, queue="large")
    left = []
    with closing(Forwarder(live.harness)) as forwarder:
        for _ in range(3):
            forwarder()
            left.append(len(live.rows()))
    assert (left, len(receive(live, "large"))) == ([2, 1, 0], 3)


@on_one_broker
def test_slow_broker_does_not_end_the_transaction_that_deletes_published_messages(live, monkeypatch):
    def publish_slowly(app, producer, message):
        time.sleep(0.5)
        publish_stored(app, producer, message)

    send_copies(live, 2, queue="slow")
    with monkeypatch.context() as patch:
        patch.setattr("harness.worker.sidecars.forwarder.publish_stored", publish_slowly)
        patch.setattr(live.harness.database, "idle_timeout", 0.1)
        until(lambda: not forward(live))
    assert (len(receive(live, "slow")), live.rows()) == (2, [])


@on_one_broker
def test_messages_of_one_queue_keep_their_order(live):
    send_copies(live, 150, queue="parts")
    with live.begin() as session, live.harness.sending(session):
        live.app.send_task("finish", queue="parts")
    until(lambda: not forward(live))
    assert [message.headers["task"] for message in receive(live, "parts")] == ["plain"] * 150 + ["finish"]


@on_one_broker
@pytest.mark.parametrize("protocol", [1, 2])
def test_plain_task_with_a_distant_eta_waits_in_postgresql(live, protocol):
    live.app.conf.task_protocol = protocol
    with live.begin() as session, live.harness.sending(session):
        live.app.send_task("distant", queue="timed", countdown=3600)
        live.app.send_task("near", queue="timed", countdown=1)
        live.app.send_task("delayed_by_broker", queue="timed", countdown=3600, headers={"x-delay": 3_600_000})
    forward(live)
    [row] = live.rows()
    assert row.task == "distant"
    assert 3500 < (row.available_at - row.created_at).total_seconds() < 3700
    assert len(receive(live, "timed")) == 2
    live.state.sql("UPDATE core.inbox SET available_at = now()")
    forward(live)
    [message] = receive(live, "timed")
    assert (message.headers if protocol == 2 else message.payload)["eta"]


@on_one_broker
@pytest.mark.parametrize(("what", "name"), [(What.job, "held"), (What.queue, "paused"), (What.tenant, "acme")])
def test_pause_holds_outbox_messages(live, what, name):
    pauses, begin = live.harness.store.pauses, live.harness.database.begin
    with begin() as session:
        pauses.put(session, "tests", what, name, reason="maintenance", actor="operator")
    with live.begin() as session, live.harness.sending(session):
        live.app.send_task("held", queue="paused", headers={TENANT: "acme"})
        live.app.send_task("free")
    forward(live)
    assert [(row.task, row.relay_error) for row in live.rows()] == [("held", "paused")]
    with begin() as session:
        pauses.end(session, "tests", what, name)
        assert pauses.release(session, "tests") == 1
    forward(live)
    assert [message.headers["task"] for message in receive(live, "paused")] == ["held"]


def test_outbox_is_counted_but_never_leased_as_a_job(shop):
    with shop.begin() as session, shop.harness.sending(session):
        shop.app.send_task("plain")
    with shop.harness.database.begin() as session:
        assert Dispatch(shop.harness.store.inbox).lease(session, "tests", limit=10, lease=1, longest=1) == []
        assert [(row.state, row.jobs) for row in counts.inbox(session, "core", "tests")] == [("due", 1)]


def test_sending_survives_a_broker_outage(shop, own_redis):
    shop.app.conf.update(broker_write_url=own_redis.url, broker_read_url=own_redis.url)
    own_redis.stop()
    with shop.begin() as session, shop.harness.sending(session):
        group(shop.app.signature("plain", [n]) for n in range(3)).delay()
    with pytest.raises(OperationalError):
        forward(shop)
    assert [row.dispatches for row in shop.rows()] == [0, 0, 0]
    own_redis.start()
    shop.state.sql("UPDATE core.inbox SET leased_until = NULL")
    forward(shop)
    assert [message.payload[0] for message in receive(shop, "jobs")] == [[0], [1], [2]]


def test_unroutable_message_becomes_a_dead_letter(live):
    with live.begin() as session, live.harness.sending(session):
        for _ in range(2):
            live.app.send_task("lost", task_id="a", exchange="missing", routing_key="nowhere")
        live.app.send_task("plain")
    forward(live)
    assert [(row.task, "NoRoute" in row.relay_error) for row in live.rows()] == [("lost", True)] * 2
    live.state.sql("UPDATE core.inbox SET leased_until = NULL, dispatches = :n", n=MAX_REJECTIONS)
    forward(live)
    assert [letter.consumer for letter in live.state.letters()] == ["tests/outside:lost"] * 2
    assert tasks(live) == []


def test_unroutable_job_keeps_its_id_so_that_replay_cannot_double_it(live):
    with live.begin() as session, live.harness.sending(session):
        for points in (1, 1, 2):
            live.credit.apply_async((points,), task_id="a", exchange="missing", routing_key="nowhere")
    live.state.sql("UPDATE core.inbox SET dispatches = :n", n=MAX_REJECTIONS)
    until(lambda: not forward(live))
    assert sorted(letter.reason for letter in live.state.letters()) == ["conflict", "permanent"]
    assert tasks(live) == []


def test_canvas_is_deduplicated_by_job_id_and_left_unchanged(shop):
    canvas = group(shop.credit.si(1), shop.credit.si(2) | shop.credit.si(3))
    with shop.begin() as session:
        results = [shop.harness.enqueue(session, canvas, job_id="g", tenant="acme", delay=60) for _ in range(2)]
        shop.harness.enqueue(session, canvas)
    assert [result.state for result in results] == ["enqueued", "waiting"]
    rows = shop.rows()
    assert [row.job_id for row in rows[:2]] == ["g:0", "g:1"]
    delayed = [(row.tenant, (row.available_at - row.created_at).total_seconds() > 50) for row in rows]
    assert delayed == [("acme", True), ("acme", True), (None, False), (None, False)]


def test_invalid_canvas_writes_nothing(shop):
    with shop.begin() as session:
        with pytest.raises(InvalidPayload):
            shop.harness.enqueue(session, group(shop.credit.s(1), shop.credit.s(-1)))
        with pytest.raises(UsageError, match="starts with jobs"):
            shop.harness.enqueue(session, shop.app.signature("plain") | shop.credit.s(), job_id="a")
        with pytest.raises(UsageError, match="empty"):
            shop.harness.enqueue(session, chain())
    assert tasks(shop) == []


def test_shared_task_can_be_enqueued_from_a_thread(shop, monkeypatch):
    monkeypatch.setattr("celery._state._on_app_finalizers", set())
    monkeypatch.setattr("celery._state._apps", {shop.app})
    monkeypatch.setattr("celery._state.default_app", Celery(broker="memory://", set_as_current=False))

    @shared_task(base=JobTask, name="shared")
    def shared(points: int): ...

    def request():
        with shop.begin() as session:
            shop.harness.enqueue(session, shared, points=1)
            shop.harness.enqueue(session, shared.s(1))
            shop.harness.enqueue(session, shared.si(1) | shared.si(2))

    with ThreadPoolExecutor() as pool:
        pool.submit(request).result()
    assert tasks(shop) == ["shared"] * 3


@on_one_broker
def test_worker_runs_canvases_and_reports_conflicts(live, broker_url, start_worker):
    live.app.conf.result_backend = broker_url
    credit, state = live.credit, live.state
    with live.begin() as session:
        live.harness.enqueue(session, credit.si(1) | credit.si(2).set(task_id="second"))
        live.harness.enqueue(session, chord([credit.si(1), credit.si(2)], credit.si(3).set(task_id="body")))
        with live.harness.sending(session):
            credit.apply_async([1], task_id="later", countdown=0.5)
            credit.apply_async([1], task_id="twice")
            credit.apply_async([2], task_id="twice")
    start_worker(result_backend=broker_url)
    ids = ["second", "body", "later", "twice"]
    until(lambda: all(map(state.settled, ids)) and state.letters() and not live.rows(), 90)
    assert [state.effects(job_id) for job_id in ids] == [1, 1, 1, 1]
    assert [letter.reason for letter in state.letters()] == ["conflict"]
