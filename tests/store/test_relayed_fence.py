"""Taking the fence and the inbox row in one round trip agrees with the separate statements."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from sqlalchemy import text

from harness.db.dbapi.direct import DirectSql
from harness.store.fence import FenceRequest, FenceState, Key, TransactionTimeouts
from harness.store.inbox import RowLock
from tests.rigs.dead_letters import arrival
from tests.rigs.workers import until

KEY = Key("j", "billing/pay")
REQUEST = FenceRequest(KEY, FenceState.DONE, True, b"digest", 0.0, TransactionTimeouts(1000, 77_000, "3s"), b"null")
STATE = text("SELECT state, digest, result, remember, (SELECT count(*) FROM core.inbox) FROM core.processed_jobs")
SETTINGS = text("SELECT name, setting FROM pg_settings WHERE name !~ '^plpgsql' ORDER BY name")


@pytest.mark.parametrize("state", [None, *FenceState])
@pytest.mark.parametrize(("offset", "remember"), [(0, 0.0), (0, float("inf")), (1, 60.0)])
def test_function_matches_the_separate_statements(place, state, offset, remember):
    store, request = place.store, REQUEST._replace(remember=remember)
    if state:
        place.fence("j", state)
    with place.database.begin() as session:
        job = arrival("j", tenant="acme", priority=3, correlation_id="c", ordering_key="k", digest=b"d")
        store.inbox.add(session, job, fresh=True, attempts=2, failures=[{"kind": "transient"}])
        generation, sql = store.inbox.find(session, KEY).generation + offset, DirectSql.of(session)

        def observe(taken, row):
            return taken, row, session.execute(STATE).all(), session.execute(SETTINGS).all()

        session.execute(text("SAVEPOINT before"))
        taken = store.fence.acquire(sql, request)
        expected = observe(taken, taken and store.inbox.remove_delivered(session, KEY, generation))
        session.execute(text("ROLLBACK TO before"))
        assert store.relayed_fence.is_available(sql)
        assert observe(*store.relayed_fence.call(sql, request, generation)) == expected
        assert bool(expected[1]) == (offset == 0 and state in (None, FenceState.WAITING))
        session.execute(text("ROLLBACK TO before"))
        taken, row = store.relayed_fence.lock(sql, request, RowLock(store.inbox, KEY, generation))
        if row is not None:
            store.inbox.remove_running(sql, KEY)
        assert observe(taken, row) == expected


def test_lock_waits_for_the_fence_first_and_finds_a_row_that_was_stored_again(place):
    store, patient = place.store, REQUEST._replace(timeouts=TransactionTimeouts(60_000, 77_000, "3s"))
    with place.database.begin() as session:
        store.inbox.add(session, arrival("j"))

    def lock():
        with place.database.begin() as session:
            return store.relayed_fence.lock(DirectSql.of(session), patient, RowLock(store.inbox, KEY, 0))[1]

    with ThreadPoolExecutor(1) as threads:
        with place.database.begin() as session:
            assert store.fence.take(session, KEY, FenceState.WAITING, relayed=True, wait_ms=1000)
            locked = threads.submit(lock)
            until(
                lambda: place.run(
                    "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"
                )
            )
            session.execute(text("SELECT FROM core.inbox FOR UPDATE NOWAIT"))
            row = store.inbox.remove_delivered(session, KEY, 0)
            store.inbox.keep_running(session, row, deliveries=2, lease=60.0)
        assert locked.result().deliveries == 2


def claim(store, sql, request):
    return store.relayed_fence.call(sql, request, 0)[1]


def start(store, sql, request):
    return store.fence.start(sql, "core.start_enqueued_job", request)


@pytest.mark.parametrize("take", [claim, start])
def test_plan_made_on_an_empty_inbox_does_not_scan_a_backlog(place, take):
    place.database.execute_autocommit("VACUUM ANALYZE core.inbox", {})
    rows_read = text(
        "SELECT sum(pg_stat_get_xact_tuples_returned(oid)) FROM pg_class WHERE starts_with(relname, 'inbox')"
    )
    with place.database.begin() as session:
        sql = DirectSql.of(session)
        assert take(place.store, sql, REQUEST) is None
        session.execute(
            text(
                "INSERT INTO core.inbox (service, consumer, task, job_id, body, headers, properties, queue, deliveries)"
                " SELECT 'billing', 'billing/pay', 'pay', n, '', '{}', '{}', 'q', 1 FROM generate_series(1, 2000) n"
            )
        )
        before = session.scalar(rows_read)
        assert take(place.store, sql, REQUEST._replace(key=KEY._replace(job_id="999")))
        assert 0 < session.scalar(rows_read) - before < 10
        assert session.execute(text("SELECT count(*), bool_or(id = 999) FROM core.inbox")).one() == (1999, False)
        session.rollback()
