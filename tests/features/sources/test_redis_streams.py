"""Redis stream sources recover from dead consumers, trimmed entries and entries that crash a receiver."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any

import pytest

from harness import Fields, RedisStream, UsageError, reclaim_stale
from harness.features.sources.intake import Intake
from harness.features.sources.redis_streams import StreamEntry, StreamGroup, connect, trim
from harness.maintenance.replay import replay_many
from harness.outcomes.outcome import Reclaimed
from harness.store.store import Store
from tests.features.sources.streams import GROUP, Stream


@pytest.fixture
def stream(redis_url: str, database: str) -> Iterator[Stream]:
    made = Stream(redis_url, database)
    made.client.delete("orders", "dead")  # an external server is not flushed
    yield made
    made.close()


def test_entries_become_jobs_and_are_acknowledged_after_the_commit(stream: Stream) -> None:
    for item in ("tea", "milk"):
        stream.client.xadd("orders", {"item": item, "count": 2})
    intake = stream.receiver()
    assert len(stream.step(intake)) + len(stream.step(intake)) == 2
    assert stream.pending() == 2
    assert intake.settle()
    assert stream.pending() == 0
    rows = stream.state.sql("SELECT job_id, body FROM core.inbox ORDER BY job_id")
    assert [json.loads(bytes(row.body))[1] for row in rows] == [
        {"item": "tea", "count": "2"},
        {"item": "milk", "count": "2"},
    ]
    assert all(row.job_id.startswith("orders/") for row in rows)
    assert stream.client.xlen("orders") == 2, "other groups still have them"


def test_backlog_reports_count_and_age(stream: Stream) -> None:
    def backlog(start: Any = "0") -> Any:
        return RedisStream(url=stream.url, stream="orders", group=GROUP, start=start).backlog(stream.harness)

    assert backlog() is None
    hour_ago = int(time.time() - 3600) * 1000
    for number in range(3):
        stream.client.xadd("orders", {"item": "tea"}, id=f"{hour_ago}-{number + 1}")
    assert backlog("$") == (0, 0.0, False), "a new group would begin behind them"
    assert backlog().messages == 3
    intake = stream.receiver()
    stream.step(intake)
    assert (backlog().messages, 3600 <= backlog().age < 3700) == (3, True), "read but not ingested"
    while stream.pending() or backlog().messages:
        intake.settle()
        stream.step(intake)
    assert backlog() == (0, 0.0, False)


def test_dead_consumers_entries_are_reclaimed(stream: Stream) -> None:
    stream.client.xadd("orders", {"item": "tea"})
    dead = stream.receiver()
    assert len(stream.step(dead)) == 1
    alive = stream.receiver()
    assert stream.step(alive, min_idle=30) == [], "its consumer may still be running"
    [held] = stream.step(alive, min_idle=0)
    assert (held.handle.deliveries, held.handle.consumer) == (1, dead.subscription.consumer)  # type: ignore[attr-defined]
    assert alive.settle()
    assert stream.pending() == 0
    # The consumer was only slow, and does not store the entry again.
    assert dead.settle()
    assert stream.state.sql("SELECT count(*) FROM core.inbox")[0][0] == 1
    stream.step(alive, min_idle=0)
    assert [event for event in stream.events if isinstance(event, Reclaimed)] == [
        Reclaimed(service="s", source="orders", reclaimed=1, reprocessed_ok=1, reprocessed_fail=0, dead_lettered=0)
    ]


def test_held_entry_is_not_reclaimed_and_requeueing_is_not_a_delivery(stream: Stream) -> None:
    name = stream.client.xadd("orders", {"item": "tea"})
    slow = stream.receiver()
    stream.step(slow)
    subscription: Any = slow.subscription
    stream.client.xclaim("orders", GROUP, subscription.consumer, 0, [name], idle=3_600_000, justid=True)
    subscription.group.keep([held.handle.id for held in slow.held])
    assert stream.step(stream.receiver(), min_idle=1800) == []
    slow.requeue_all()
    [row] = stream.client.xpending_range("orders", GROUP, "-", "+", 10)
    assert (row["message_id"], row["times_delivered"]) == (name, 0)
    assert row["time_since_delivered"] >= 60_000, "the next sweep takes it"
    # Another consumer now owns the entry, so its previous owner cannot take it back.
    other = stream.receiver()
    [held] = stream.step(other, min_idle=30)
    subscription.group.keep([held.handle.id])
    [row] = stream.client.xpending_range("orders", GROUP, "-", "+", 10)
    assert row["consumer"].decode() == other.subscription.consumer  # type: ignore[attr-defined]


def test_five_deliveries_without_an_outcome_are_a_dead_letter(stream: Stream) -> None:
    stream.client.xadd("orders", {"item": "bomb"})
    stream.client.xadd("orders", {"item": "tea"})
    for _ in range(5):
        stream.step(stream.receiver(dead_letter_stream="dead"), min_idle=0)
    stream.step(last := stream.receiver(dead_letter_stream="dead"), min_idle=0)
    # The first entry was read with the first receiver, the second one later.
    assert last.settle()
    [letter] = [letter for letter in stream.state.letters() if b"bomb" in bytes(letter.body)]
    assert (letter.reason, letter.consumer, letter.attempts) == ("crashed", "s/receive:orders", 1)
    assert "delivered 5 times" in letter.error_message
    [(_, copy), *_] = stream.client.xrange("dead")
    assert (copy[b"item"], copy[b"harness_deliveries"], copy[b"harness_group"]) == (b"bomb", b"5", b"billing")


def test_trimmed_pending_entry_becomes_a_dead_letter(stream: Stream) -> None:
    name = stream.client.xadd("orders", {"item": "tea"}).decode()
    stream.step(stream.receiver())
    stream.client.xtrim("orders", maxlen=0, approximate=False)
    alive = stream.receiver()
    [held] = stream.step(alive, min_idle=0)
    assert held.handle.fields is None
    assert stream.pending() == 1, "the group has not forgotten it yet"
    assert alive.settle()
    assert stream.pending() == 0
    [letter] = stream.state.letters()
    assert (letter.reason, letter.job_id, bytes(letter.body)) == ("broker", f"orders/{name}", b"")
    assert "delivered 1 times" in letter.error_message


def test_unwritable_dead_letter_stays_pending_without_blocking_others(
    stream: Stream, caplog: pytest.LogCaptureFixture
) -> None:
    refused = stream.client.xadd("orders", {"nothing": "fits"}).decode()
    stream.client.xadd("orders", {b"item": b"\xff\x00"})
    intake = stream.receiver(body="payload")
    stream.step(intake)
    stream.state.sql(f"ALTER TABLE core.dead_letters ADD CHECK (job_id <> 'orders/{refused}')")
    stream.step(intake)
    assert not intake.settle()
    assert "holding 2 messages" in caplog.text
    assert [held.handle.id for held in intake.held] == [refused]
    assert (len(stream.state.letters()), stream.pending()) == (1, 1)


def test_replay_adds_nothing_to_the_stream(stream: Stream) -> None:
    """None of the stream's 22 consumer groups receives the entry again."""
    stream.client.xadd("orders", {"thing": "no item"})
    for number in range(21):
        stream.client.xgroup_create("orders", f"g{number}", "$")
    intake = stream.receiver(body="missing")
    stream.step(intake)
    assert intake.settle()

    def positions() -> list[tuple[Any, ...]]:
        groups = stream.client.xinfo_groups("orders")
        return [(group["name"], group["last-delivered-id"], group["pending"]) for group in groups]

    before = positions()
    assert len(before) == 22
    [letter] = stream.state.letters()
    done = replay_many(stream.harness.database, Store.of("core"), "s", [letter.id], "op", stream.harness.events)
    assert done["replayed"] == 1
    [row] = stream.state.sql("SELECT queue, consumer FROM core.inbox")
    assert (row.queue, row.consumer) == ("s.receive.orders", "s/receive:orders")
    assert (positions(), stream.client.xlen("orders")) == (before, 1)


def test_repeated_fields_keep_their_exact_bytes(stream: Stream) -> None:
    stream.client.execute_command("XADD", "orders", "*", "a", b"\xff", "a", "2")
    intake = stream.receiver()
    [held] = stream.step(intake)
    body = held.received.message.body
    pairs = json.loads(body.decode("utf-8", "surrogateescape"), object_pairs_hook=list)
    assert [(name, value.encode("utf-8", "surrogateescape")) for name, value in pairs] == [("a", b"\xff"), ("a", b"2")]


def test_one_read_is_bounded_by_bytes(stream: Stream) -> None:
    for _ in range(30):
        stream.client.xadd("orders", {"item": "x" * 100_000})
    group = StreamGroup(connect(stream.url), "orders", GROUP, "me")
    assert group.create("0")
    assert not group.create("0")
    assert len(group.read(100, 1_000_000, 0.01)) in (10, 11)
    assert len(group.read(5, 1_000_000, 0.01)) == 5


def test_sweep_claims_and_holds_a_bounded_number_of_bytes(stream: Stream, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("harness.features.sources.subscription.MAX_HELD_BYTES", 2_000_000)
    intake = stream.receiver()
    for _ in range(12):
        stream.client.xadd("orders", {"item": "x" * 600_000})
    stream.client.xreadgroup(GROUP, "dead", {"orders": ">"})
    assert len(stream.step(intake, min_idle=0)) == 4
    assert len(stream.client.xpending_range("orders", GROUP, "-", "+", 100, "dead")) == 8
    for _ in range(2):
        intake.held.clear()
        assert len(stream.step(intake)) == 4


def test_dead_consumers_are_removed_unless_entries_are_pending(stream: Stream, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("harness.features.sources.redis_streams.GONE_AFTER", timedelta(milliseconds=50))
    stream.client.xadd("orders", {"item": "tea"})
    groups = [StreamGroup(connect(stream.url), "orders", GROUP, name) for name in ("has", "idle")]
    groups[0].create("0")
    for group in groups:
        group.read(1, 1, 0.001)
    time.sleep(0.1)
    groups[1].remove_gone()
    assert [one["name"] for one in stream.client.xinfo_consumers("orders", GROUP)] == [b"has"]


def test_dead_letter_stream_is_trimmed_by_age(stream: Stream, caplog: pytest.LogCaptureFixture) -> None:
    now = int(time.time() * 1000)
    day = 86_400_000
    for number in range(300):  # whole nodes of 100 are removed
        stream.client.xadd("dead", {"n": number}, id=f"{now - 40 * day + number}-0")
    stream.client.xadd("dead", {"n": "new"})
    with caplog.at_level("INFO", "harness"):
        assert trim(stream.client, "dead", timedelta(days=30)) == 300
    assert "removed 300 entries older than 30 days" in caplog.text
    assert stream.client.xlen("dead") == 1


def test_reclaim_stale_works_standalone(stream: Stream) -> None:
    client = connect(stream.url)
    for item in ("good", "bad", "bomb", "gone"):
        client.xadd("orders", {"item": item})
    group = StreamGroup(client, "orders", GROUP, "dead")
    group.create("0")
    entries = group.read(10, 1000, 0.01)
    client.execute_command("XCLAIM", "orders", GROUP, "dead", 0, entries[2].id, "RETRYCOUNT", 5)
    client.xdel("orders", entries[3].id)
    seen: list[StreamEntry] = []
    given_up: list[StreamEntry] = []

    def process(entry: StreamEntry) -> None:
        seen.append(entry)
        if entry.fields == ((b"item", b"bad"),):
            raise ValueError("not now")

    done = reclaim_stale(
        client, "orders", GROUP, "me", on_reclaim=process, on_dead_letter=given_up.append, min_idle=0.0
    )
    assert (done.reclaimed, done.reprocessed_ok, done.reprocessed_fail, done.dead_lettered) == (4, 1, 1, 2)
    assert [entry.fields for entry in given_up] == [((b"item", b"bomb"),), None]
    assert stream.pending() == 1


@pytest.mark.parametrize(
    ("options", "why"),
    [
        ({"min_idle": 20}, "min_idle=20 must be longer than sweep_every=30"),
        ({"sweep_every": 0.1}, "must exceed the read timeout"),
        ({"start": "1"}, 'Expected "0"'),
        ({"group": ""}, "group= must be"),
        ({"max_deliveries": 0}, "at least 1"),
        ({"dead_letter_stream": "s"}, "must differ from stream="),
    ],
)
def test_invalid_stream_options_are_rejected(options: dict[str, Any], why: str) -> None:
    with pytest.raises(UsageError, match=why):
        RedisStream(**({"url": "redis://", "stream": "s", "group": "g"} | options))


@pytest.fixture
def abandoned(stream: Stream):
    """Leave 20 entries pending for an hour. Return their IDs and a function that reclaims them."""
    client = stream.client
    ids = [client.xadd("orders", {"item": number}).decode() for number in range(20)]
    client.xgroup_create("orders", GROUP, "0")
    client.execute_command("XREADGROUP", "GROUP", GROUP, "dead", "STREAMS", "orders", ">")
    client.xclaim("orders", GROUP, "dead", 0, ids, idle=3_600_000, justid=True)
    return ids, partial(reclaim_stale, client, "orders", GROUP)


def test_reclaim_stale_leaves_later_entries_to_another_replica(abandoned) -> None:
    ids, reclaim = abandoned
    slow, other = [], []

    def process(entry):
        slow.append(entry.id)
        reclaim("other", on_reclaim=lambda entry: other.append(entry.id), on_dead_letter=other.append, min_idle=1800)

    reclaim("slow", on_reclaim=process, on_dead_letter=slow.append, min_idle=1800)
    assert (slow, other) == (ids[:1], ids[1:])


def test_entry_that_kills_reclaim_stale_uses_no_delivery_of_the_others(abandoned) -> None:
    ids, reclaim = abandoned
    processed, dead = [], []

    def process(entry):
        if entry.id == ids[0]:
            raise SystemExit
        processed.append(entry.id)

    for _ in range(5):
        with suppress(SystemExit):
            reclaim("me", on_reclaim=process, on_dead_letter=lambda entry: dead.append(entry.id), min_idle=0)
    assert (dead, processed) == (ids[:1], ids[1:])


def test_existing_group_is_read_at_maxmemory(own_redis) -> None:
    with connect(own_redis.url) as client:
        client.xadd("orders", {"item": "x"})
        group = StreamGroup(client, "orders", GROUP, "me")
        assert group.create("0")
        client.config_set("maxmemory", 1)
        assert not group.create("0")
        [entry] = group.read(10, 1000, 0.01)
        group.acknowledge([entry.id])
        assert client.xpending("orders", GROUP)["pending"] == 0


@pytest.mark.parametrize("field", ["body.item", "headers.item"])
def test_field_that_is_not_utf8_is_undecodable(stream: Stream, field: str) -> None:
    options = {"body": "payload"} if field.startswith("headers") else {}
    origin = RedisStream(url=stream.url, stream="orders", group=GROUP, **options)
    read = Fields(arguments={"item": field})
    subscription: Any = origin.subscribe(
        stream.harness, stream.harness.source("orders", origin, job=stream.job, read=read)
    )
    subscription.open()
    intake = Intake(stream.harness, subscription, "test", 100)
    for encoding in ("latin-1", "utf-8"):
        stream.client.xadd("orders", {"item": "René".encode(encoding), "payload": "{}"})
    stream.step(intake), stream.step(intake)
    assert intake.settle()
    assert [letter.reason for letter in stream.state.letters()] == ["undecodable"]
    [row] = stream.state.sql("SELECT body FROM core.inbox")
    assert json.loads(bytes(row.body))[1] == {"item": "René"}
