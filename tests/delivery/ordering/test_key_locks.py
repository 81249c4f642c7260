"""An open transaction holds only the ordering keys that it has enqueued into."""

from __future__ import annotations

import random
import re
import threading
import time
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest
from sqlalchemy import text

from harness.outcomes.outcome import Completed, Dead
from harness.schema.migrations import upgrade
from harness.schema.relay_error import HELD_BY_TRANSACTION
from harness.store.key_locks import HeldKey, KeyLocks
from tests.compat.migration.releases import writable_by_current_code
from tests.delivery.ordering.lane import BLOCKS, SERVICE, Lane
from tests.rigs.servers import Databases, Servers

LOCKS = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND mode = 'ShareLock' AND pid = pg_backend_pid()"
SQL = "SELECT * FROM core.enqueue('s', 't', 'q', job_id => :id, ordering_key => :key)"


def recheck_now(lane: Lane) -> list[str]:
    """Recheck the held jobs immediately and return those that the relay sends."""
    lane.all("UPDATE core.inbox SET leased_until = NULL WHERE relay_error = :held", held=HELD_BY_TRANSACTION)
    return sorted(lane.relay())


def held(lane: Lane, service: str = SERVICE) -> list[HeldKey]:
    with lane.database.begin() as session:
        return lane.store.key_locks.held(session, service)


def test_transaction_holds_only_its_own_keys(lane: Lane) -> None:
    with lane.transaction() as long:
        long.exec_driver_sql("CREATE TABLE report (line text)")
        long.exec_driver_sql("SELECT pg_advisory_xact_lock_shared(1), pg_advisory_xact_lock_shared(hashtext('k'))")
        lane.put("a", "b")
        assert lane.relay() == ["a"]
        lane.put_on(long, "x1", key="x")
        lane.put("x2", key="x")
        lane.put("y", key="y")
        assert lane.relay() == ["y"]
        assert lane.error("x2") == HELD_BY_TRANSACTION
        assert [key.ordering_key for key in held(lane)] == ["x"]
        long.commit()
    assert recheck_now(lane) == ["x1"]


@pytest.mark.parametrize("end", ["rollback", "savepoint"])
def test_rollback_releases_key(lane: Lane, end: str) -> None:
    with lane.transaction() as user:
        user.exec_driver_sql("SELECT pg_current_xact_id()")
        savepoint = user.begin_nested()
        lane.put_on(user, "a")
        lane.put("b")
        assert lane.relay() == []
        (savepoint if end == "savepoint" else user).rollback()
        assert recheck_now(lane) == ["b"]
        if end == "savepoint":
            lane.run("b")
            lane.put_on(user, "c")
            lane.put("d")
            assert lane.relay() == [], "it has taken the lock anew"


def test_enqueueing_an_existing_job_holds_no_key(lane: Lane) -> None:
    lane.put("a")
    with lane.transaction() as user:
        again = lane.store.enqueueing.insert(SERVICE, [lane.entry("a")])
        assert user.execute(again.sql, again.values).all() == []
        user.execute(text(SQL), {"id": "a", "key": "k"})
        lane.put("b")
        assert lane.relay() == ["a"]
        assert isinstance(lane.run("a"), Completed)
        assert lane.relay() == ["b"]


def test_later_transaction_does_not_hold_earlier_job(lane: Lane) -> None:
    with lane.transaction() as first, lane.transaction() as second:
        lane.put_on(first, "a")
        lane.put("b")
        lane.put_on(second, "c")
        assert lane.relay() == []
        first.rollback()
        assert recheck_now(lane) == ["b"], "although the key is never without an open transaction"


def test_lock_is_taken_before_sequence_number(lane: Lane) -> None:
    """Functions that shadow PostgreSQL's own record the order of their calls."""
    with lane.transaction() as spied:
        for name, takes, gives in (
            ("nextval", "regclass", "bigint"),
            ("pg_try_advisory_xact_lock_shared", "bigint", "boolean"),
        ):
            spied.exec_driver_sql(
                f"CREATE SCHEMA IF NOT EXISTS spy; CREATE FUNCTION spy.{name}(it {takes}) RETURNS {gives} "
                f"LANGUAGE plpgsql AS $$ BEGIN RAISE NOTICE '{name}'; RETURN pg_catalog.{name}(it); END $$"
            )
        spied.exec_driver_sql("SET LOCAL search_path = spy, pg_catalog, public")
        called: list[str] = []
        raw: Any = spied.connection.dbapi_connection
        # SQLAlchemy empties the usual list after each statement.
        raw.notices = SimpleNamespace(append=lambda notice: called.append(notice.split()[1]))
        for enqueue in (
            lambda: lane.put_on(spied, "a", "b"),
            lambda: spied.execute(text(SQL), {"id": "c", "key": "another"}),
        ):
            called.clear()
            enqueue()
            assert called[:3] == ["nextval", "pg_try_advisory_xact_lock_shared", "nextval"]
            assert "pg_try_advisory_xact_lock_shared" not in called[3:]


def test_job_enqueued_after_lock_snapshot_waits_for_next_poll(lane: Lane) -> None:
    locks = lane.store.key_locks
    lane.put("first")
    with lane.transaction() as relay, lane.transaction() as user:
        relay.exec_driver_sql(locks.snapshot("'s'"))
        lane.put_on(user, "a")
        lane.put("b")
        found = relay.exec_driver_sql(
            "WITH seen_locks AS (SELECT unnest(current_setting('harness.seen_locks')::bigint[]) AS number) "
            f"SELECT i.job_id, {locks.is_held('i')} FROM core.inbox i ORDER BY i.sequence"
        )
        assert [tuple(row) for row in found] == [("first", False), ("b", True)]


def test_sql_and_python_take_the_same_lock(lane: Lane) -> None:
    with lane.transaction() as user:
        for number in range(20):
            user.execute(text(SQL), {"id": f"sql {number}", "key": f"key {number % 4}"})
            lane.put_on(user, f"python {number}", key=f"key {number % 4}")
        assert user.execute(text(LOCKS)).scalar_one() == 4
    with lane.transaction() as user:
        user.execute(text(SQL), {"id": "a", "key": "k"})
        lane.put("b")
        assert lane.relay() == []


@pytest.mark.parametrize("key", [1, 2**23])
def test_first_and_the_last_number_of_a_key_are_held(lane: Lane, key: int) -> None:
    """The last number maps to a negative lock ID."""
    held = KeyLocks.holds(f"({key}::bigint << 40 | 5)", f"ARRAY[{key}, 0]::bigint[]", "r")
    rows = lane.all(f"SELECT {held} FROM unnest(ARRAY[7, 3]::bigint[]) r (sequence)")
    assert [row[0] for row in rows] == [True, False]


@pytest.mark.parametrize("how", ["at once", "one by one", "in SQL"])
def test_number_of_locks_is_bounded(lane: Lane, how: str) -> None:
    """Above the limit, the transaction holds all keys of its own service only."""
    with lane.transaction() as bulk:
        most = int(bulk.exec_driver_sql("SHOW max_locks_per_transaction").scalar_one())
        names = [f"{number}" for number in range(most + 50)]
        if how == "at once":
            entries = [lane.entry(name, f"key {name}") for name in names]
            statement = lane.store.enqueueing.insert(SERVICE, entries)
            assert len(bulk.execute(statement.sql, statement.values).all()) == len(names)
        for name in names if how != "at once" else ():
            if how == "in SQL":
                bulk.execute(text(SQL), {"id": name, "key": f"key {name}"})
            else:
                lane.put_on(bulk, name, key=f"key {name}")
        assert bulk.execute(text(LOCKS)).scalar_one() <= most + 1
        lane.put("a")
        lane.all(SQL.replace("'s'", "'other'"), id="a", key="k")
        assert lane.relay() == []
        assert [key.ordering_key for key in held(lane)] == ["k"]
        assert held(lane, "other") == []
        bulk.rollback()
    assert recheck_now(lane) == ["a"]


@pytest.fixture
def pooled(lane: Lane, database: str, servers: Servers) -> Iterator[Lane]:
    """The same database behind PgBouncer, where each transaction may get a different connection."""
    bouncer = servers.own_pgbouncer(database)
    made = Lane(bouncer.url)
    yield made
    made.close()
    servers.discard(bouncer)


@pytest.mark.pgbouncer
@pytest.mark.parametrize("isolation", ["READ COMMITTED", "REPEATABLE READ"])
def test_nothing_is_committed_before_a_job_that_was_sent(pooled: Lane, isolation: str) -> None:
    """Producers enqueue into two keys in transactions of varying length, while a relay publishes."""
    began, errors = time.monotonic(), list[BaseException]()
    may_go_on = threading.Event()
    order: dict[str, list[int]] = {"k": [], "l": []}

    def has_sent_enough() -> bool:
        return all(len(sent) > 10 for sent in order.values())

    def produce(number: int) -> None:
        rng = random.Random(number)
        try:
            while time.monotonic() - began < (2 if has_sent_enough() else 60):
                may_go_on.wait(1)
                with pooled.transaction() as user:
                    user = user.execution_options(isolation_level=isolation)
                    for _ in range(rng.randint(1, 3)):
                        pooled.put_on(user, f"{number} {rng.random()}", key=rng.choice("kl"))
                        time.sleep(rng.choice((0, 0.001, 0.01, 0.04)))
                    user.commit() if rng.random() < 0.8 else user.rollback()
        except BaseException as error:
            errors.append(error)

    producers = [threading.Thread(target=produce, args=(number,)) for number in range(3)]
    for producer in producers:
        producer.start()
    while (waiting := pooled.one("SELECT count(*) FROM core.inbox")) or any(one.is_alive() for one in producers):
        (may_go_on.set if waiting < 5 else may_go_on.clear)()
        for name in recheck_now(pooled):
            row = pooled.sent[name]
            assert row.sequence is not None
            order[str(row.ordering_key)].append(row.sequence)
            pooled.all("DELETE FROM core.inbox WHERE job_id = :id", id=name)
            pooled.all("UPDATE core.inbox SET leased_until = NULL WHERE relay_error IS NOT NULL")
    assert errors == []
    assert has_sent_enough()
    assert order == {key: sorted(sent) for key, sent in order.items()}


def test_prepared_transaction_holds_its_key_and_is_named(servers: Servers) -> None:
    server = servers.own_postgres(max_prepared_transactions="2")
    lane = Lane(Databases(server.url).make())
    with lane.transaction() as user:
        lane.put_on(user, "a")
        user.exec_driver_sql("PREPARE TRANSACTION 'transfer 7'")
    lane.put("b")
    lane.put("x", key="x")
    assert lane.relay() == ["x"]
    [key] = held(lane)
    assert re.match(r"prepared transaction transfer 7, user harness, open for \d\d? s", str(key.transactions[0]))
    with lane.transaction() as user:
        raw: Any = user.connection.dbapi_connection
        raw.autocommit = True
        with raw.cursor() as cursor:
            cursor.execute("COMMIT PREPARED 'transfer 7'")
    assert recheck_now(lane) == ["a"]
    assert isinstance(lane.run("a"), Completed)
    assert lane.relay() == ["b"]
    lane.close()
    servers.discard(server)


@pytest.mark.slow
def test_order_is_preserved_across_migration(empty_database: str) -> None:
    """The rows of schema 0005 keep their order."""
    upgrade(empty_database, revision="0005")
    lane = Lane(empty_database)
    with lane.transaction() as user:
        lane.put_on(user, "a", "b")
        lane.put("c")
        assert lane.relay() == []
        user.commit()
    assert recheck_now(lane) == ["a"]
    with writable_by_current_code(empty_database):
        assert isinstance(lane.run("a", spec=BLOCKS, fail=KeyError("no")), Dead)
    upgrade(empty_database)
    lane.put("d")
    assert recheck_now(lane) == []
    lane.replay(lane.one("SELECT letter_id FROM core.order_places"))
    for name in "abcd":
        lane.all("UPDATE core.inbox SET leased_until = NULL WHERE relay_error IS NOT NULL")
        assert lane.relay() == [name]
        assert isinstance(lane.run(name), Completed)
    lane.close()
