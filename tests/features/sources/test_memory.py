"""Storing messages takes bounded memory, even if the write keeps failing."""

import gc
import json
import tracemalloc
from dataclasses import replace
from itertools import groupby

import pytest

from harness.features.sources.webhooks import Webhooks
from tests.features.sources.streams import Stream
from tests.features.sources.webhooks import make, one, signed
from tests.rigs.workers import State, until

pytestmark = pytest.mark.slow
SIZE = 500_000
#: A lock timeout, a full disk, a deadlock, a missing privilege and an error that nothing expects.
SQLSTATES = ["55P03", "53100", "40P01", "42501", "P0001"]


def refuse_inserts(state, code):
    state.sql(
        "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql "
        f"AS $$ BEGIN RAISE 'refused' USING ERRCODE = '{code}'; END $$"
    )
    for table in ("inbox", "dead_letters"):
        state.sql(f"CREATE TRIGGER refuse BEFORE INSERT ON core.{table} EXECUTE FUNCTION refuse()")


def measure_retained(attempt):
    """Return the bytes that five attempts leave behind. Python may not collect them for hours."""
    attempt()
    gc.disable()
    tracemalloc.start()
    try:
        attempt()  # the latest attempt may still be referred to
        before = tracemalloc.get_traced_memory()[0]
        for _ in range(5):
            attempt()
        return tracemalloc.get_traced_memory()[0] - before
    finally:
        tracemalloc.stop()
        gc.enable()


@pytest.mark.parametrize("code", SQLSTATES)
@pytest.mark.parametrize("field", ["item", "unknown"], ids=["job", "dead letter"])
@pytest.mark.parametrize("count", [1, 2])
def test_receiver_frees_failed_writes(redis_url, database, code, field, count):
    stream = Stream(redis_url, database)
    try:
        stream.client.delete("orders")
        for _ in range(count):
            stream.client.xadd("orders", {field: "x" * SIZE})
        intake = stream.receiver()
        intake.timeouts = replace(intake.timeouts, busy_delay=0.0)
        while len(intake.held) < count:
            stream.step(intake)
        refuse_inserts(stream.state, code)

        def attempt():
            intake._next_try = 0.0
            intake.settle()
            assert len(intake.held) == count

        assert measure_retained(attempt) < SIZE
    finally:
        stream.close()


def test_large_messages_are_split_over_transactions(redis_url, database, monkeypatch):
    monkeypatch.setattr("harness.features.sources.intake.MAX_BATCH_BYTES", 2500)
    stream = Stream(redis_url, database)
    try:
        stream.client.delete("orders")
        for size in (1000, 1000, 1000, 5000, 1000, 1000):
            stream.client.xadd("orders", {"item": "x" * size})
        intake = stream.receiver()
        while len(intake.held) < 6:
            stream.step(intake)
        assert intake.settle()
        rows = stream.state.sql("SELECT xmin::text AS transaction FROM core.inbox ORDER BY id")
        assert [len(list(group)) for _, group in groupby(rows)] == [2, 1, 1, 2]
        stored = stream.state.sql("SELECT job_id FROM core.inbox ORDER BY id")
        sent = [entry_id.decode() for entry_id, _ in stream.client.xrange("orders")]
        assert [row.job_id for row in stored] == [f"orders/{entry_id}@orders" for entry_id in sent]
        assert stream.pending() == 0
    finally:
        stream.close()


@pytest.mark.parametrize("code", ["53100", "55P03", "22000"])
def test_failed_commit_of_one_part_loses_no_message(redis_url, database, monkeypatch, code):
    monkeypatch.setattr("harness.features.sources.intake.MAX_BATCH_BYTES", 2500)
    stream = Stream(redis_url, database)
    stored = "SELECT FROM core.inbox UNION ALL SELECT FROM core.dead_letters"
    try:
        stream.client.delete("orders")
        for letter in "aabbcc":
            stream.client.xadd("orders", {"item": letter * 1000})
        intake = stream.receiver()
        intake.timeouts = replace(intake.timeouts, busy_delay=0.0)
        while len(intake.held) < 6:
            stream.step(intake)
        stream.state.sql(
            f"""CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql
                AS $$ BEGIN RAISE 'refused' USING ERRCODE = '{code}'; END $$;
            CREATE CONSTRAINT TRIGGER refuse AFTER INSERT ON core.inbox INITIALLY DEFERRED FOR EACH ROW
                WHEN (position('bbbb' IN NEW.body) > 0) EXECUTE FUNCTION refuse()"""
        )
        intake.settle()
        assert 2 <= len(stream.state.sql("SELECT FROM core.inbox")) <= 4
        assert len(stream.state.sql(stored)) + stream.pending() == 6
        stream.state.sql("DROP TRIGGER refuse ON core.inbox")
        until(lambda: (intake.settle(), stream.pending() == 0)[1], 120)
        assert len(stream.state.sql(stored)) == 6
    finally:
        stream.close()


@pytest.mark.parametrize("code", SQLSTATES)
def test_webhooks_free_failed_writes(database, code):
    harness, state = make(database), State(database)
    body = json.dumps({"repository": {"full_name": "a/b"}, "text": "x" * SIZE}).encode()
    try:
        refuse_inserts(state, code)

        def attempt():
            assert one(Webhooks(harness), body, signed(body, event="push", delivery="1"))[0] >= 500

        assert measure_retained(attempt) < SIZE
    finally:
        harness.close()
        state.close()
