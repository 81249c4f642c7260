"""Test the limit, state and cost of a wait for a sender, and the waits inside a job that can never end."""

import asyncio
from contextlib import closing

import pytest
from sqlalchemy import select, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from harness import HarnessError
from harness.db.dbapi import batching
from harness.schema.migrations import downgrade
from tests.compat.app import commands
from tests.jobs.senders import shop
from tests.jobs.senders.shop import Order, with_driver
from tests.jobs.senders.site import open_site
from tests.rigs.workers import until

ADVICE = "The tasks that this job has sent start only after it commits."


def write(session, order_id):
    session.add(Order(id=order_id, address="new"))
    session.flush()


def test_wait_is_bounded_and_then_names_enqueue(servers, tmp_path, order_id):
    with open_site(servers, tmp_path, sender_wait=1) as site, site.sessions.begin() as session:
        write(session, order_id)
        site.send(order_id)
        assert site.wait_until_seen(order_id) == [None]
        site.worker.wait_for_log(f"Job ship[{order_id}] starts although the transaction that sent it is still open")
        assert "harness.enqueue()" in site.worker.text()


def test_wait_ends_halfway_to_the_expiry(site, order_id):
    with site.sessions.begin() as session:
        write(session, order_id)
        site.send(order_id, expires=100)
        site.wait_until_parked(order_id)
        [(seconds,)] = site.state.sql("SELECT extract(epoch FROM available_at - now()) FROM core.inbox")
    assert 0 < seconds <= 50
    assert site.wait_until_seen(order_id) == ["new"]


def test_wait_is_shown_as_the_jobs_state(site, order_id):
    with site.sessions.begin() as session:
        write(session, order_id)
        site.send(order_id, "status")
        site.wait_until_parked(order_id)
        status = site.harness.status(order_id)
        held = commands.run(site.harness, "inbox --state held")["jobs"]
        scheduled = commands.run(site.harness, "inbox --state scheduled")["jobs"]
    assert (status.state, status.waiting_for, status.attempts) == ("waiting", "sender", 0)
    assert ([(job["job_id"], job["kind"]) for job in held], scheduled) == ([(order_id, "sender")], [])
    assert site.wait_until_seen(order_id) == ["new"]


def test_run_now_ends_the_wait(site, order_id):
    with site.sessions.begin() as session:
        write(session, order_id)
        site.send(order_id)
        site.wait_until_parked(order_id)
        commands.run(site.harness, f"inbox now {order_id}")
        assert site.wait_until_seen(order_id) == [None]


def test_commit_does_not_undo_a_postponement(site, order_id):
    with site.sessions.begin() as session:
        write(session, order_id)
        site.send(order_id)
        site.wait_until_parked(order_id)
        commands.run(site.harness, f"inbox postpone {order_id} --for 1h")
    until(lambda: site.state.inbox(order_id).sender is None, 60)
    assert site.state.sql("DELETE FROM core.inbox WHERE available_at > now() + interval '50 min' RETURNING 1") == [(1,)]


def test_job_with_a_lasting_snapshot_sees_its_rows(servers, tmp_path):
    order_ids = [str(number) for number in range(30)]
    with open_site(servers, tmp_path, environment={"ISOLATION": "REPEATABLE READ"}) as site:
        for order_id in order_ids:
            with site.sessions.begin() as session:
                write(session, order_id)
                site.send(order_id)
        assert [*map(site.wait_until_seen, order_ids)] == [["new"]] * 30


def test_nothing_waits_on_the_previous_schema(servers, tmp_path, order_id):
    with open_site(servers, tmp_path) as site, site.sessions.begin() as session:
        site.worker.end()
        downgrade(site.database, revision="0055")
        site.worker.start()
        write(session, order_id)
        site.send(order_id)
        assert site.wait_until_seen(order_id) == [None]
        assert commands.run(site.harness, "inbox --state held")["jobs"] == []


@pytest.mark.pgbouncer
@pytest.mark.parametrize(("driver", "waits"), [("psycopg", True), ("asyncpg", False)])
def test_async_sender_behind_a_pooler(site, servers, order_id, driver, waits):
    async def request():
        engine = create_async_engine(with_driver(pooler.url, driver))
        async with AsyncSession(engine) as session:
            await session.run_sync(write, order_id)
            sender.app.tasks["ship"].apply_async([order_id], task_id=order_id)
            (site.wait_until_parked if waits else site.wait_until_seen)(order_id)
            await session.commit()
        await engine.dispose()

    pooler = servers.own_pgbouncer(site.database)
    sender = shop.build(pooler.url, site.broker)
    try:
        with sender.app, closing(sender):
            asyncio.run(request())
    finally:
        servers.discard(pooler)
    assert site.wait_until_seen(order_id) == ["new" if waits else None]


@pytest.mark.parametrize(("kind", "expected"), [("writer", 1), ("reader", 1), ("none", 0), ("plain", 0)])
def test_sender_pays_one_statement_for_a_transaction_that_sends(site, order_id, monkeypatch, kind, expected):
    statements = []
    run = batching.run
    monkeypatch.setattr(batching, "run", lambda raw, *sql: statements.append(sql) or run(raw, *sql))
    with site.sessions.begin() as session:
        if kind != "none":
            session.execute(select(1)) if kind == "reader" else write(session, order_id)
        for _ in range(5):
            site.tasks["plain" if kind == "plain" else "ship"].delay(order_id)
    until(lambda: len(site.list_seen(order_id)) == 5, 60)
    assert len(statements) == expected


@pytest.mark.parametrize("how", ["delay", "enqueue", "chain", "group"])
def test_endless_wait_for_a_deferred_send_is_refused(site, order_id, how):
    site.tasks["gets"].apply_async([how], task_id=order_id)
    letter = until(lambda: site.state.letter(order_id), 60)
    assert (letter.reason, len(letter.failures)) == ("permanent", 1)
    assert ADVICE in letter.failures[0]["message"]


def test_wait_for_a_task_that_a_checkpoint_has_sent_returns(site, order_id):
    site.tasks["gets_after_checkpoint"].apply_async(task_id=order_id)
    until(lambda: site.state.settled(order_id), 60)
    assert site.state.fence(order_id) == "done"


@pytest.mark.parametrize("limit", ["soft_time_limit", "time_limit"])
def test_time_limit_after_a_deferred_send_names_the_fix(site, order_id, limit):
    site.tasks["polls"].apply_async(task_id=order_id, **{limit: 3})
    letter = until(lambda: site.state.letter(order_id), 60)
    assert (letter.reason, ADVICE in letter.failures[0]["message"]) == ("timed_out", True)


def test_result_of_a_late_send_releases_no_earlier_job_until_many_are_awaited(site, order_id):
    with site.sessions.begin() as session:
        write(session, order_id)
        results = [site.send(f"{order_id}-{number}") for number in range(70)]
        results.pop().get(timeout=60)
        until(lambda: len(site.state.sql("SELECT FROM core.inbox WHERE sender IS NOT NULL")) == 69, 60)
        for result in results[:64]:
            result.ready()
        assert results[-1].get(timeout=60) is None
        locks = text("SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()")
        assert session.scalar(locks) == 65
    until(lambda: not site.state.sql("SELECT FROM core.inbox"), 60)


def test_send_raises_if_its_question_has_aborted_the_transaction(site, order_id, monkeypatch):
    monkeypatch.setattr("harness.jobs.send.senders.naming.SERVER", "1 / 0")
    with site.sessions() as session:
        write(session, order_id)
        with pytest.raises(HarnessError, match="has aborted the transaction that sends this job"):
            site.send(order_id)
