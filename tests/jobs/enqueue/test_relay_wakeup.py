"""Enqueueing notifies the relays only after the commit, on every session type."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest
from sqlalchemy import event, make_url, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from harness import Incoming
from harness.relay.wake_up import WakeUp
from tests.jobs.enqueue.conftest import Shop
from tests.rigs.silent_proxy import Link, SilentProxy

#: Seconds to wait for an expected notification, and to confirm that none arrives.
NOTIFY_TIMEOUT, QUIET_PERIOD = 30.0, 0.1


@pytest.fixture
def listener(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> Iterator[WakeUp]:
    monkeypatch.setattr("harness.transaction.notify._last_sent", {})
    made = WakeUp(shop.harness.database, "core", "tests")
    assert made.listen()
    yield made
    made.close()


def terminate(shop: Shop, pid: int) -> None:
    with shop.engine.connect() as connection:
        assert connection.scalar(text("SELECT pg_terminate_backend(:pid, 30000)"), {"pid": pid})


def test_commit_notifies_once(shop: Shop, listener: WakeUp) -> None:
    with shop.session() as session:
        for job_id in ("a", "b"):
            shop.harness.enqueue(session, shop.credit, job_id=job_id)
        assert not listener.wait(QUIET_PERIOD)
        session.commit()
        assert listener.wait(NOTIFY_TIMEOUT)
        session.commit()
        shop.harness.enqueue(session, shop.credit, job_id="a")
        session.commit()
        assert not listener.wait(QUIET_PERIOD), "nothing new was enqueued"
        shop.harness.enqueue(session, shop.credit, job_id="c")
        session.commit()
        assert listener.wait(NOTIFY_TIMEOUT)


def test_notifications_are_coalesced(shop: Shop, listener: WakeUp, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("harness.transaction.notify.time", SimpleNamespace(monotonic=lambda: 1.0))
    for timeout, notified in ((NOTIFY_TIMEOUT, True), (QUIET_PERIOD, False)):
        with shop.begin() as session:
            shop.harness.enqueue(session, shop.credit)
        assert bool(listener.wait(timeout)) is notified


def test_rollback_and_savepoint_do_not_notify(shop: Shop, listener: WakeUp) -> None:
    with shop.session() as session:
        shop.harness.enqueue(session, shop.credit, job_id="a")
        session.rollback()
        assert not listener.wait(QUIET_PERIOD)
        with session.begin_nested():
            shop.harness.enqueue(session, shop.credit, job_id="b")
        assert not listener.wait(QUIET_PERIOD)
        session.commit()
        assert listener.wait(NOTIFY_TIMEOUT)


def test_commit_inside_outer_transaction_does_not_notify(shop: Shop, listener: WakeUp) -> None:
    """Test suites often wrap their session in a transaction that is rolled back."""
    with shop.engine.connect() as connection:
        outer = connection.begin()
        with Session(connection, join_transaction_mode="create_savepoint") as session:
            shop.harness.enqueue(session, shop.credit, job_id="a")
            session.commit()
            assert not listener.wait(QUIET_PERIOD)
        outer.rollback()
    assert shop.rows() == []


def test_enqueue_many_on_scoped_session_notifies(shop: Shop, listener: WakeUp) -> None:
    registry = scoped_session(sessionmaker(shop.engine))
    shop.harness.enqueue_many(registry, [shop.credit.s(points=n) for n in (1, 2, 3)])
    registry.commit()
    assert listener.wait(NOTIFY_TIMEOUT)
    registry.remove()


@pytest.mark.parametrize("driver", ["asyncpg", "psycopg"])
def test_async_session_notifies(shop: Shop, listener: WakeUp, driver: str) -> None:
    async def put() -> None:
        engine = create_async_engine(shop.url.set(drivername=f"postgresql+{driver}"))
        async with AsyncSession(engine) as session:
            await shop.harness.enqueue(session, shop.credit, job_id="a")
            await session.commit()
        await engine.dispose()

    asyncio.run(put())
    assert listener.wait(NOTIFY_TIMEOUT)


@pytest.mark.usefixtures("listener")
@pytest.mark.parametrize("driver", ["asyncpg", "psycopg"])
def test_connection_lost_before_the_notification_leaves_the_pool(
    shop: Shop, driver: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def serve_two_requests() -> int:
        engine = create_async_engine(shop.url.set(drivername=f"postgresql+{driver}"))
        try:
            async with AsyncSession(engine) as session:
                pid = await session.scalar(text("SELECT pg_backend_pid()"))
                event.listen(session.sync_session, "after_commit", lambda _: terminate(shop, pid))
                await shop.harness.enqueue(session, shop.credit, job_id="a")
                await session.commit()
            async with AsyncSession(engine) as session:
                return await session.scalar(text("SELECT count(*) FROM core.inbox"))
        finally:
            await engine.dispose()

    assert asyncio.run(serve_two_requests()) == 1
    assert [record.message for record in caplog.records if record.levelname == "ERROR"] == []


@pytest.mark.usefixtures("listener")
@pytest.mark.parametrize(
    ("driver", "interruption", "fate"),
    [
        ("asyncpg", "cancelled", "silent"),
        ("asyncpg", "cancelled", "lost"),
        ("asyncpg", "timed out", "silent"),
        ("psycopg", "cancelled", "lost"),
    ],
)
def test_interrupted_notification_does_not_affect_the_next_request(
    shop: Shop, driver: str, interruption: str, fate: str
) -> None:
    proxy = SilentProxy(shop.url.render_as_string(hide_password=False))
    engine = create_async_engine(
        make_url(proxy.url).set(drivername=f"postgresql+{driver}"),
        connect_args={"command_timeout": 5} if interruption == "timed out" else {},
    )

    async def enqueue() -> None:
        async with AsyncSession(engine) as session:
            await shop.harness.enqueue(session, shop.credit, job_id="a")
            await session.commit()

    async def serve_two_requests() -> tuple[bool, int]:
        def stall(link: Link, data: bytes) -> None:
            if b"SELECT pg_notify(" in data:
                link.shut()
                loop.call_soon_threadsafe(stalled.set)

        loop, stalled = asyncio.get_running_loop(), asyncio.Event()
        proxy.on_request = stall
        first = asyncio.create_task(enqueue())
        await stalled.wait()
        if interruption == "cancelled":
            first.cancel()
        if fate == "lost":
            await asyncio.sleep(QUIET_PERIOD)
            proxy.cut_all()
            proxy.resume()
        await asyncio.wait([first])
        async with AsyncSession(engine) as session:
            count = await session.scalar(text("SELECT count(*) FROM core.inbox"))
        await engine.dispose()
        return first.cancelled(), count

    try:
        outcome = asyncio.run(asyncio.wait_for(serve_two_requests(), NOTIFY_TIMEOUT))
    finally:
        proxy.close()
    assert outcome == (interruption == "cancelled", 1)


@pytest.mark.usefixtures("listener")
def test_lost_connection_of_the_application_is_not_replaced_in_silence(shop: Shop) -> None:
    """A new connection would lack its search path and its locks."""
    with shop.engine.connect() as connection, Session(connection) as session:
        pid = session.scalar(text("SELECT pg_backend_pid()"))
        event.listen(session, "after_commit", lambda _: terminate(shop, pid))
        shop.harness.enqueue(session, shop.credit)
        session.commit()
        with pytest.raises(DBAPIError):
            session.execute(text("SELECT 1"))


def test_bare_connection_does_not_notify(shop: Shop, listener: WakeUp) -> None:
    with shop.engine.begin() as connection:
        shop.harness.enqueue(connection, shop.credit, job_id="a")
    assert not listener.wait(QUIET_PERIOD)


def test_notifications_can_be_disabled(shop: Shop, listener: WakeUp, monkeypatch: pytest.MonkeyPatch) -> None:
    silent = shop.harness.settings.model_copy(update={"notify": False})
    monkeypatch.setattr(shop.harness, "settings", silent)
    with shop.begin() as session:
        shop.harness.enqueue(session, shop.credit, job_id="a")
    assert not listener.wait(QUIET_PERIOD)


def test_failed_notification_does_not_affect_enqueue(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: Any) -> None:
        raise RuntimeError("no")

    monkeypatch.setattr("harness.transaction.notify._execute", fail)
    with shop.session() as session:
        shop.harness.enqueue(session, shop.credit, job_id="a")
        session.commit()
        shop.harness.enqueue(session, shop.credit, job_id="b")
        session.commit()
    assert len(shop.rows()) == 2


def test_received_message_notifies_unless_duplicate(shop: Shop, listener: WakeUp) -> None:
    with shop.harness.database.begin() as session:
        shop.harness.receive(session, shop.credit, Incoming(id="m-1", arguments={"points": 5}))
        assert not listener.wait(QUIET_PERIOD)
    assert listener.wait(NOTIFY_TIMEOUT)
    with shop.harness.database.begin() as session:
        shop.harness.receive(session, shop.credit, Incoming(id="m-1", arguments={"points": 5}))
    assert not listener.wait(QUIET_PERIOD), "the message is a duplicate"
