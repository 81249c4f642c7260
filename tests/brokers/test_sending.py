"""Sending a task either delivers it to the broker or raises an error."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from time import monotonic
from types import SimpleNamespace
from typing import Any

import pytest
from celery import Celery
from kombu import Connection, Exchange, Queue
from kombu.exceptions import OperationalError

from harness import Harness, JobTask, NoRoute
from harness.brokers.sending import BLOCKED_FOR, WatchedConnection, publish
from tests.rigs.proxy import Proxy
from tests.rigs.queues import messages
from tests.rigs.workers import until


def app_on(url: str, **settings: Any) -> Celery:
    app = Celery("shop", broker=url, set_as_current=False)
    app.conf.update(task_default_queue="jobs", task_ignore_result=True, **settings)
    harness = Harness(app, database_url="postgresql://nobody@127.0.0.1:1/nothing")

    @harness.job(name="job", shared=False)
    def job() -> None: ...

    @app.task(name="plain", shared=False)
    def plain() -> None: ...

    return app


@pytest.fixture
def proxy(rabbitmq_url: str) -> Iterator[Proxy]:
    with closing(Proxy(rabbitmq_url)) as made:
        yield made


def test_publish_on_dead_connection_is_retried_on_new_one(proxy: Proxy, rabbitmq_url: str) -> None:
    with closing(app_on(proxy.url)) as app:
        app.tasks["plain"].delay()
        for task in ("plain", "job", "unknown"):
            assert proxy.go_silent()
            app.send_task(task, confirm_timeout=2)
    until(lambda: messages(rabbitmq_url) == 4, 30, "all four")


def test_queue_is_declared_again_after_reconnecting(proxy: Proxy, rabbitmq_url: str) -> None:
    with closing(app_on(proxy.url)) as app, Connection(rabbitmq_url) as admin:
        app.tasks["job"].delay()
        admin.default_channel.queue_delete("jobs")
        assert proxy.go_silent()
        app.tasks["job"].apply_async(confirm_timeout=2)
    until(lambda: messages(rabbitmq_url) == 1, 30, "the second message")


def test_long_lived_producer_survives_dead_connections(proxy: Proxy, rabbitmq_url: str) -> None:
    with closing(app_on(proxy.url)) as app, app.connection_for_write() as connection:
        producer = app.amqp.Producer(connection, auto_declare=False)
        for number in range(3):
            app.tasks["plain"].apply_async(producer=producer, confirm_timeout=2)
            assert number == 2 or proxy.go_silent()
    until(lambda: messages(rabbitmq_url) == 3, 30, "all three")


@pytest.mark.parametrize("blocked_for", [0.0, 0.6])
def test_publish_is_not_retried_during_broker_alarm(
    proxy: Proxy, rabbitmq_url: str, monkeypatch: pytest.MonkeyPatch, blocked_for: float
) -> None:
    """After an alarm, RabbitMQ also reads from closed connections, so each retry would be a duplicate."""
    with closing(app_on(proxy.url)) as app:
        app.tasks["plain"].delay()
        assert proxy.go_silent()
        monkeypatch.setattr(WatchedConnection, "is_blocked", True)
        token, began = BLOCKED_FOR.set(blocked_for), monotonic()
        with pytest.raises(OperationalError, match="alarm for memory or disk"):
            app.tasks["plain"].apply_async(confirm_timeout=0.2)
        BLOCKED_FOR.reset(token)
        assert monotonic() - began >= blocked_for
    assert messages(rabbitmq_url) == 1


def test_delayed_message_is_not_mandatory() -> None:
    """The delayed message plugin returns every mandatory message, but still delivers it later."""
    sent: list[dict[str, Any]] = []
    producer: Any = SimpleNamespace(
        connection=SimpleNamespace(transport_options={"confirm_publish": True}),
        publish=lambda body, **options: sent.append(options),
    )
    with closing(app_on("memory://")) as app:
        for headers in ({"task": "job"}, {"task": "job", "x-delay": 1000}):
            publish(app, producer, [], {"headers": headers, "routing_key": "jobs"})
    assert ["mandatory" in options for options in sent] == [True, False]


def test_heartbeats_do_not_prolong_a_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    timeouts: list[float | None] = []
    monkeypatch.setattr("harness.brokers.sending.monotonic", lambda: len(timeouts))  # a heartbeat every second

    class Beating(WatchedConnection):
        def blocking_read(self, timeout: float | None) -> None:  # type: ignore[override]
            timeouts.append(timeout)
            if len(timeouts) > 3:
                raise TimeoutError

    with pytest.raises(TimeoutError):
        Beating().drain_events(timeout=3)
    assert timeouts == [3, 2, 1, 0]


def test_full_queue_is_an_error(rabbitmq_url: str) -> None:
    full = Queue("full", queue_arguments={"x-max-length": 1, "x-overflow": "reject-publish"})
    with closing(app_on(rabbitmq_url, task_queues=[full])) as app:
        app.send_task("job", queue="full")
        with pytest.raises(OperationalError, match="full"):
            app.send_task("job", queue="full")


def test_redis_publish_times_out_and_reconnects(redis_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with closing(Proxy(redis_url)) as proxy, closing(app_on(proxy.url)) as app:
        channel = app.connection_for_write().transport.Channel
        assert channel.socket_timeout == 10
        monkeypatch.setattr(channel, "socket_timeout", 2)
        app.tasks["plain"].delay()
        assert proxy.go_silent()
        app.tasks["plain"].delay()
    assert messages(redis_url) == 2


def test_missing_confirm_raises_after_timeout(proxy: Proxy) -> None:
    with closing(app_on(proxy.url)) as app:
        proxy.hold("plain")
        with pytest.raises(OperationalError, match=r"has not confirmed a message within 0\.5 s"):
            app.tasks["plain"].apply_async(confirm_timeout=0.5)
        proxy.release()


def test_connection_error_mentions_dev_environment_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("CELERY_BROKER_URL", raising=False)
    with closing(app_on("redis://127.0.0.1:1", broker_transport_options={"max_retries": 0})) as app:
        for notes in (0, 1):
            with pytest.raises(OperationalError) as error:
                app.tasks["plain"].apply_async(retry=False)
            assert len([note for note in getattr(error.value, "__notes__", []) if ". .harness/env" in note]) == notes
            (tmp_path / ".harness").mkdir(exist_ok=True)
            (tmp_path / ".harness" / "env").touch()


def test_monitoring_events_do_not_wait_for_confirms(proxy: Proxy) -> None:
    """A worker's main process sends them from its event loop."""
    with closing(app_on(proxy.url)) as app, app.connection_for_write() as connection:
        events = app.events.Dispatcher(connection, hostname="shop")
        events.send("worker-heartbeat")
        assert proxy.go_silent()
        events.buffer_while_offline = False  # so that a missing confirm would raise
        events.send("worker-heartbeat")
        connection.collect()


def test_confirms_are_enabled_unless_disabled_in_settings(rabbitmq_url: str) -> None:
    for said, expected in (({}, True), ({"confirm_publish": False}, False)):
        with closing(app_on(rabbitmq_url, broker_transport_options=said)) as app, app.connection_for_write() as made:
            assert made.default_channel.connection.confirm_publish is expected


def test_confirm_is_matched_to_its_message(rabbitmq_url: str) -> None:
    """On one channel, the second message does not wait for its confirm and the third is returned."""
    with closing(app_on(rabbitmq_url)) as app, app.connection_for_write() as connection:
        exchange = Exchange("shop", "direct")
        Queue("jobs", exchange, "jobs")(connection.default_channel).declare()
        producer = connection.Producer()
        producer.publish(b"1", exchange="shop", routing_key="jobs")
        producer.publish(b"2", exchange="shop", routing_key="jobs", delivery_mode=1)
        with pytest.raises(connection.channel_errors, match="NO_ROUTE"):
            producer.publish(b"3", exchange="shop", routing_key="nowhere", mandatory=True)
        producer.publish(b"4", exchange="shop", routing_key="jobs", mandatory=True)
        assert connection.default_channel.is_open
    assert messages(rabbitmq_url) == 3
    with Connection(rabbitmq_url) as other:
        found = [other.default_channel.basic_get("jobs", no_ack=True).body for _ in range(3)]
    assert [bytes(body) if not isinstance(body, str) else body.encode() for body in found] == [b"1", b"2", b"4"]


@pytest.mark.parametrize("task", ["plain", "job", "unknown"])
def test_unroutable_task_raises_no_route(broker_url: str, task: str) -> None:
    with closing(app_on(broker_url, task_queues=[Queue("jobs"), Queue("bound", Exchange("shop"), "bound")])) as app:
        app.send_task(task, queue="bound")
        for way in ({"exchange": "shop", "routing_key": "typo"}, {"exchange": "typo", "routing_key": "bound"}):
            with pytest.raises(NoRoute, match=f"{task} was not sent: .*typo"):
                app.send_task(task, **way)
        app.send_task(task, exchange="shop", routing_key="bound")
        assert messages(broker_url, "bound") == 2


def test_undeclared_queue_raises_no_route(rabbitmq_url: str) -> None:
    with closing(app_on(rabbitmq_url)) as app, pytest.raises(NoRoute, match="no route to the queue 'typo'"):
        app.send_task("job", queue=Queue("typo", no_declare=True))


def test_no_route_is_raised_without_explicit_harness(redis_url: str) -> None:
    with closing(Celery("shop", broker=redis_url, set_as_current=False)) as app:

        @app.task(name="plain", shared=False)
        def plain() -> None: ...

        @app.task(name="job", base=JobTask, shared=False)
        def job() -> None: ...

        plain.delay()
        with pytest.raises(NoRoute):
            job.apply_async(exchange="typo", routing_key="typo")


def test_fanout_without_consumers_is_not_an_error(broker_url: str) -> None:
    with closing(app_on(broker_url)) as app, app.connection_for_write() as connection:
        news = Exchange("news", "fanout")
        news(connection.default_channel).declare()
        app.send_task("plain", exchange=news, routing_key="x")


def test_only_known_plain_tasks_expire_in_the_broker(rabbitmq_url: str) -> None:
    with closing(app_on(rabbitmq_url)) as app, app.connection_for_read() as connection:
        app.finalize()
        found = {}
        for task in ("plain", "job", "unknown", "celery.map"):
            app.send_task(task, expires=30)
            message = connection.default_channel.basic_get("jobs", no_ack=True)
            assert message.headers["expires"]
            found[task] = "expiration" in message.properties
        assert found == {"plain": True, "job": False, "unknown": False, "celery.map": False}


def test_zero_timeout_drain_does_not_block() -> None:
    """py-amqp drains before each publish, where one millisecond costs as much as a whole job."""
    waits: list[float | None] = []

    class Looking(WatchedConnection):
        def blocking_read(self, timeout: float | None) -> Any:  # type: ignore[override]
            waits.append(timeout)
            raise TimeoutError

    with pytest.raises(TimeoutError):
        Looking().drain_events(timeout=0)
    assert waits == [0]
