"""A job starts only once the transaction that wrote and then sent it has ended."""

import asyncio
import contextvars
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, closing, contextmanager

import pytest
from celery import group
from sqlalchemy import create_engine, event, select, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from tests.jobs.senders import shop
from tests.jobs.senders.shop import Order, with_driver
from tests.rigs.workers import ROOT


def flush_new(session, order_id):
    session.add(Order(id=order_id, address="new"))
    session.flush()


def add_before_any_query(session, order_id):
    session.add(Order(id=order_id, address="new"))


def assign(session, order_id):
    session.get_one(Order, order_id).address = "new"


def execute_text(session, order_id):
    session.execute(text("UPDATE orders SET address = 'new' WHERE id = :id"), {"id": order_id})


WRITES = [flush_new, add_before_any_query, assign, execute_text]


@contextmanager
def connect(site, driver):
    engine = create_engine(with_driver(site.database, driver))
    try:
        yield engine
    finally:
        engine.dispose()


@asynccontextmanager
async def open_async_session(url, driver):
    engine = create_async_engine(with_driver(url, driver))
    try:
        async with AsyncSession(engine) as session:
            yield session
    finally:
        await engine.dispose()


@pytest.mark.parametrize("driver", ["psycopg2", "psycopg"])
@pytest.mark.parametrize("write", WRITES)
def test_job_sees_the_writes_of_a_session(site, order_id, driver, write):
    if write in (assign, execute_text):
        site.add_order(order_id)
    with connect(site, driver) as engine, Session(engine) as session:
        write(session, order_id)
        site.send(order_id)
        site.wait_until_parked(order_id)
        session.commit()
    assert site.wait_until_seen(order_id) == ["new"]


@pytest.mark.parametrize("driver", ["asyncpg", "psycopg"])
@pytest.mark.parametrize("write", WRITES)
@pytest.mark.parametrize("in_thread", [False, True])
def test_job_sees_the_writes_of_an_async_session(site, order_id, driver, write, in_thread):
    async def request():
        async with open_async_session(site.database, driver) as session:
            await session.run_sync(write, order_id)
            await asyncio.to_thread(site.send, order_id) if in_thread else site.send(order_id)
            site.wait_until_parked(order_id)
            await session.commit()

    if write in (assign, execute_text):
        site.add_order(order_id)
    asyncio.run(request())
    assert site.wait_until_seen(order_id) == ["new"]


def test_job_sees_the_writes_of_a_connection(site, order_id):
    site.add_order(order_id)
    with site.harness.app.engine.begin() as connection:
        execute_text(connection, order_id)
        site.send(order_id)
        site.wait_until_parked(order_id)
    assert site.wait_until_seen(order_id) == ["new"]


@pytest.mark.parametrize(("change", "seen"), [("assign", "new"), ("delete", None)])
def test_change_of_an_object_that_another_context_has_loaded_counts(site, order_id, change, seen):
    site.add_order(order_id)
    with site.sessions.begin() as session:
        order = contextvars.copy_context().run(session.get_one, Order, order_id)  # as in a dependency of FastAPI
        session.delete(order) if change == "delete" else setattr(order, "address", "new")
        site.send(order_id)
        site.wait_until_parked(order_id)
    assert site.wait_until_seen(order_id) == [seen]


def test_locked_row_counts(site, order_id):
    site.add_order(order_id)
    with site.sessions.begin() as session:
        order = session.get_one(Order, order_id, with_for_update=True)
        site.send(order_id)
        site.wait_until_parked(order_id)
        order.address = "new"
    assert site.wait_until_seen(order_id) == ["new"]


def test_write_between_two_sends_counts_for_the_second(site, order_id):
    site.add_order(order_id)
    with site.sessions.begin() as session:
        session.execute(select(1))
        site.send(f"{order_id}-first")
        execute_text(session, order_id)
        site.send(order_id)
        site.wait_until_parked(order_id)
        assert site.wait_until_seen(f"{order_id}-first") == [None]
    assert site.wait_until_seen(order_id) == ["new"]


def test_job_sees_the_writes_of_a_plain_task(site, order_id):
    with site.harness.app.engine.connect() as gate:
        gate.execute(text("SELECT pg_advisory_xact_lock(1)"))
        site.tasks["plain_sender"].delay(order_id)
        site.wait_until_parked(order_id)
    assert site.wait_until_seen(order_id) == ["new"]


def test_job_sees_the_writes_of_a_flask_request_but_ignores_a_session_that_an_earlier_one_leaked(site, order_id):
    from flask import Flask  # which the short suite does not install
    from flask_sqlalchemy import SQLAlchemy

    web = Flask(__name__)
    web.config["SQLALCHEMY_DATABASE_URI"] = with_driver(site.database, "psycopg2")
    db = SQLAlchemy(web)

    @web.post("/leak")
    def leak():
        flush_new(leaked, f"{order_id}-leaked")
        return ""

    @web.post("/order")
    def order():
        add_before_any_query(db.session, order_id)
        site.send(order_id)
        site.wait_until_parked(order_id)
        db.session.commit()
        return ""

    with site.sessions() as leaked:
        assert [web.test_client().post(path).status_code for path in ("/leak", "/order")] == [200, 200]
        assert site.wait_until_seen(order_id) == ["new"]
    with web.app_context():
        db.engine.dispose()


@pytest.mark.parametrize("driver", ["psycopg2", "psycopg"])
def test_django_senders(site, driver):
    command = [sys.executable, "-m", "tests.jobs.senders.django_cases", site.database, site.broker, driver]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


def test_leaked_session_is_ignored_if_flask_is_imported_after_the_first_transaction(site, order_id):
    program = f"""
from sqlalchemy import text
from tests.jobs.senders import shop

app = shop.build({site.database!r}, {site.broker!r}).app
with app.engine.begin() as connection:
    connection.execute(text("SELECT 1"))

from flask import Flask

web, leaked = Flask("shop"), app.engine.connect()

@web.post("/leak")
def leak():
    leaked.execute(text("INSERT INTO orders VALUES ('{order_id}', 'new')"))
    return ""

@web.post("/order")
def order():
    return app.tasks["ship"].delay("{order_id}").id

assert [web.test_client().post(path).status_code for path in ("/leak", "/order")] == [200, 200]
input()
"""
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, cwd=ROOT) as sender:
        try:
            assert site.wait_until_seen(order_id) == [None]
        finally:
            sender.communicate(b"\n")
    assert sender.returncode == 0


def test_lazy_job_waits_at_its_first_send(site, order_id):
    program = f"""
from celery import Celery
from sqlalchemy import create_engine, text
from harness import Harness, JobTask

engine = create_engine({with_driver(site.database, "psycopg2").render_as_string(hide_password=False)!r})
app = Celery("shop", broker={site.broker!r})
app.conf.task_default_queue = "shop"
Harness(app, sessions=engine)

@app.task(base=JobTask, name="ship")
def ship(order_id: str): ...

with engine.begin() as connection:
    connection.execute(text("INSERT INTO orders VALUES ('{order_id}', 'new')"))
    app.send_task("ship", ["{order_id}"], task_id="{order_id}")
    input()
"""
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, cwd=ROOT) as sender:
        try:
            site.wait_until_parked(order_id)
        finally:
            sender.communicate(b"\n")
    assert site.wait_until_seen(order_id) == ["new"]


# Senders for which nothing waits.


def test_reader_is_not_waited_for(site, order_id):
    site.add_order(order_id)
    with site.sessions.begin() as session:
        session.get_one(Order, order_id)
        site.send(order_id)
        assert site.wait_until_seen(order_id) == ["old"]


@pytest.mark.parametrize("driver", ["asyncpg", "psycopg"])
def test_async_reader_is_not_waited_for(site, order_id, driver):
    async def request():
        async with open_async_session(site.database, driver) as session:
            await session.execute(select(1))
            site.send(order_id)
            assert site.wait_until_seen(order_id) == [None]

    asyncio.run(request())


def test_transaction_of_another_context_is_not_waited_for(site, order_id):
    with site.sessions.begin() as session:
        contextvars.copy_context().run(flush_new, session, order_id)
        site.send(order_id)
        assert site.wait_until_seen(order_id) == [None]


def test_send_immediately_does_not_wait(site, order_id):
    with site.sessions.begin() as session, site.harness.send_immediately():
        flush_new(session, order_id)
        site.send(order_id)
        assert site.wait_until_seen(order_id) == [None]


def test_plain_task_does_not_wait(site, order_id):
    with site.sessions.begin() as session:
        flush_new(session, order_id)
        site.send(order_id, "plain")
        assert site.wait_until_seen(order_id) == [None]


def test_zero_turns_the_wait_off_in_a_sender(site, order_id):
    other = shop.build(site.database, site.broker, sender_wait=0)
    with other.app, closing(other), site.sessions.begin() as session:
        flush_new(session, order_id)
        other.app.tasks["ship"].delay(order_id)
        assert site.wait_until_seen(order_id) == [None]


def test_transaction_of_another_server_is_not_waited_for(site, order_id):
    """A restored copy and a promoted standby reuse transaction IDs, but have another start time."""
    with site.sessions.begin() as session:
        xid = session.scalar(text("SELECT pg_current_xact_id()::text"))
        with site.harness.send_immediately():
            site.send(order_id, headers={"harness_sent_in": f"1700000000.5/xid/{xid}/1"})
        assert site.wait_until_seen(order_id) == [None]


@pytest.mark.parametrize("header", [7, "", "a/b", "1/xid/x/1", f"1/xid/{10**30}/1", ["1/xid/5/1"], "1/xid/5/1'; --"])
def test_malformed_header_is_ignored(site, order_id, header):
    site.send(order_id, headers={"harness_sent_in": header})
    assert site.wait_until_seen(order_id) == [None]


# Other ends of the wait.


@pytest.mark.parametrize("ending", ["rollback", "invalidate"])
def test_job_runs_if_its_sender_rolls_back_or_dies(site, order_id, ending):
    with site.sessions() as session:
        flush_new(session, order_id)
        site.send(order_id)
        site.wait_until_parked(order_id)
        getattr(session, ending)()
    assert site.wait_until_seen(order_id) == [None]


def test_stand_in_ends_with_an_async_session_that_rolls_back(site, order_id):
    async def request():
        async with open_async_session(site.database, "asyncpg") as session:
            add_before_any_query(session, order_id)
            site.send(order_id)
            site.wait_until_parked(order_id)

    asyncio.run(request())
    assert site.wait_until_seen(order_id) == [None]


def test_stand_in_lasts_until_the_commit_although_another_request_ends_meanwhile(site, order_id):
    async def other_request():
        async with open_async_session(site.database, "asyncpg") as session:
            add_before_any_query(session, f"{order_id}-other")
            site.send(f"{order_id}-other")
            await session.commit()

    def during_commit(_):
        with ThreadPoolExecutor() as threads:
            threads.submit(contextvars.Context().run, asyncio.run, other_request()).result()
        still_open.extend(site.state.sql("SELECT core.open_senders(ARRAY[:name])", name=name)[0][0])

    async def request():
        nonlocal name
        async with open_async_session(site.database, "asyncpg") as session:
            add_before_any_query(session, order_id)
            site.send(order_id)
            site.wait_until_parked(order_id)
            name = site.state.inbox(order_id).sender
            event.listen(session.bind.sync_engine, "commit", during_commit)
            await session.commit()

    name, still_open = None, []
    asyncio.run(request())
    assert (still_open, site.wait_until_seen(order_id)) == ([name], ["new"])


@pytest.mark.parametrize("driver", ["psycopg2", "psycopg", "asyncpg"])
@pytest.mark.parametrize("write", [flush_new, add_before_any_query])
def test_get_ends_the_wait_of_its_job_only(site, order_id, driver, write):
    def send_and_get():
        other = site.send(order_id)
        assert site.send(f"{order_id}-quote").get(timeout=60) is None
        site.wait_until_parked(order_id)
        assert other.state == "PENDING"  # reading it is no wait

    async def request():
        async with open_async_session(site.database, driver) as session:
            await session.run_sync(write, order_id)
            send_and_get()
            await session.commit()

    if driver == "psycopg2":
        with site.sessions.begin() as session:
            write(session, order_id)
            send_and_get()
    else:
        asyncio.run(request())
    assert site.wait_until_seen(order_id) == ["new"]


@pytest.mark.parametrize("shape", ["job", "chain", "group"])
def test_ready_in_another_thread_ends_the_wait(site, order_id, shape):
    quote = site.tasks["ship"].si(f"{order_id}-quote")
    canvas = {"job": quote, "chain": quote | site.tasks["nothing"].si(), "group": group([quote])}[shape]
    with site.sessions.begin() as session, ThreadPoolExecutor() as threads:
        flush_new(session, order_id)
        site.send(order_id)
        threads.submit(contextvars.Context().run, canvas.delay().ready).result()
        assert site.wait_until_seen(f"{order_id}-quote") == [None]
        contextvars.Context().run(lambda: site.harness.app.AsyncResult(order_id).ready())  # another request's poll
        site.wait_until_parked(order_id)
    assert site.wait_until_seen(order_id) == ["new"]


@pytest.mark.parametrize("change", ["add", "assign", "delete"])
def test_unflushed_change_between_two_sends_counts_for_the_second(site, order_id, change):
    if change != "add":
        site.add_order(order_id)
    with site.sessions.begin() as session:
        order = session.get(Order, order_id)
        site.send(f"{order_id}-first")
        if change == "add":
            add_before_any_query(session, order_id)
        else:
            session.delete(order) if change == "delete" else setattr(order, "address", "new")
        site.send(order_id)
        site.wait_until_parked(order_id)
    assert site.wait_until_seen(order_id) == [None if change == "delete" else "new"]


def test_loop_of_sends_examines_each_change_once(site, order_id, monkeypatch):
    engine = create_engine("sqlite://")  # a transaction in another database never gets a name
    shop.Base.metadata.create_all(engine)
    with Session(engine) as session:
        session.add_all(orders := [Order(id=f"{order_id}-{n}", address="old") for n in range(10)])
        session.flush()
        examined = []
        monkeypatch.setattr(session, "is_modified", lambda order: examined.append(order) or True)
        for order in orders:
            order.address = "new"
            site.send(order.id)
    engine.dispose()
    assert examined == orders


def test_ready_ends_the_wait_of_a_job_that_is_already_waiting(site, order_id):
    with site.sessions.begin() as session:
        flush_new(session, order_id)
        result = site.send(order_id)
        site.wait_until_parked(order_id)
        result.ready()
        assert site.wait_until_seen(order_id) == [None]
