"""Jobs with the same ordering key run one at a time, in commit order, even if delivered out of turn."""

from __future__ import annotations

import threading
from typing import Any

import pytest

from harness.core.errors import NotReady, RetryLater
from harness.outcomes.outcome import Completed, Deferred, Duplicate, Outcome, Stale
from harness.schema.relay_error import HELD_BY_TRANSACTION, WAITS_ITS_TURN
from harness.store.inbox import InboxRow
from tests.delivery.ordering.lane import BLOCKS, GOES_ON, LIMITS, Lane
from tests.delivery.ordering.outcomes import aside, dead
from tests.delivery.running import deliver
from tests.rigs.publishing import row_by_row


def test_jobs_are_serial_per_key_and_parallel_across_keys(lane: Lane) -> None:
    lane.put("a", "b", "c")
    lane.put("x", key="other")
    lane.put("free 1", "free 2", key=None)
    assert sorted(lane.relay()) == ["a", "free 1", "free 2", "x"]
    assert lane.relay() == []
    assert lane.error("b") == WAITS_ITS_TURN
    for name, after in (("a", ["b"]), ("b", ["c"]), ("c", [])):
        assert isinstance(lane.run(name), Completed)
        assert lane.relay() == after
    assert lane.ran == ["a", "b", "c"]


def test_concurrent_transactions_keep_call_order_without_blocking(lane: Lane) -> None:
    with lane.transaction() as first, lane.transaction() as second:
        for one in (first, second):
            one.exec_driver_sql("SET LOCAL lock_timeout = '200ms'")
        lane.put_on(first, "a1")
        lane.put_on(second, "b1")
        lane.put_on(first, "a2")
        second.commit()
        lane.put("c1")  # after that commit
        assert lane.relay() == [], "an open transaction may still commit something before these"
        assert (lane.error("b1"), lane.error("c1")) == (HELD_BY_TRANSACTION, WAITS_ITS_TURN)
        first.commit()
    order = []
    for _ in range(4):
        lane.all("UPDATE core.inbox SET leased_until = NULL WHERE relay_error = :held", held=HELD_BY_TRANSACTION)
        [name] = lane.relay()
        order.append(name)
        assert isinstance(lane.run(name), Completed)
    assert order == ["a1", "b1", "a2", "c1"]


def test_held_job_is_rechecked_soon(lane: Lane) -> None:
    with lane.transaction() as user:
        lane.put_on(user, "before")
        lane.put("a", "b")
        lane.put("free", key=None)
        assert lane.relay() == ["free"]
        assert lane.error("a") == HELD_BY_TRANSACTION
        again = lane.one("SELECT extract(epoch FROM leased_until - now()) FROM core.inbox WHERE job_id = 'a'")
        assert again < 5
        user.rollback()
    lane.all("UPDATE core.inbox SET leased_until = NULL WHERE job_id = 'a'")
    assert lane.relay() == ["a"]


def test_savepoint_keeps_call_order(lane: Lane) -> None:
    with lane.transaction() as user:
        lane.put_on(user, "a")
        with user.begin_nested():
            lane.put_on(user, "b")
        lane.put("later")
        user.commit()
    lane.put("last")
    for name in ("a", "b", "later", "last"):
        assert lane.relay() == [name]
        assert isinstance(lane.run(name), Completed)


@pytest.mark.parametrize("error", [ValueError("no"), RetryLater(0.0, "soon"), NotReady("not yet")])
def test_successor_waits_for_retry(lane: Lane, error: Exception) -> None:
    lane.put("a", "b")
    assert lane.relay() == ["a"]
    assert isinstance(lane.run("a", fail=error), Deferred)
    lane.all("UPDATE core.inbox SET available_at = now() + interval '1 hour' WHERE job_id = 'a'")
    assert (lane.relay(), lane.repair_order(), lane.relay()) == ([], 0, [])
    lane.all("UPDATE core.inbox SET available_at = now() WHERE job_id = 'a'")
    assert lane.relay() == ["a"]
    assert isinstance(lane.run("a"), Completed)
    assert lane.relay() == ["b"]


def test_key_continues_after_dead_letter(lane: Lane) -> None:
    lane.put("a", "b")
    lane.relay()
    dead(lane.run("a", fail=KeyError("no")))
    assert lane.relay() == ["b"]


@pytest.mark.parametrize("how", ["handler", "killed"])
def test_dead_letter_may_block_its_key(lane: Lane, how: str) -> None:
    lane.put("a", "b", "c")
    lane.put("x", key="other")
    lane.relay()
    if how == "handler":
        letter = dead(lane.run("a", spec=BLOCKS, fail=KeyError("no")))
    else:
        lane.crash("a", BLOCKS)
        lane.relay()
        letter = dead(lane.crash("a", BLOCKS))
    assert (lane.relay(), lane.repair_order(), lane.relay()) == ([], 0, [])
    with lane.database.begin() as session:
        [blocked] = lane.store.order.blocked(session, "s")
    assert (blocked["ordering_key"], blocked["letter_id"], blocked["waiting"]) == ("k", letter, 2)
    lane.discard(letter)
    assert lane.relay() == ["b"]
    with lane.database.begin() as session:
        assert lane.store.order.blocked(session, "s") == []
        assert lane.store.order.forget_positions(session, "s", 0, 10) == letter
        assert lane.store.order.get_sequence(session, letter) is None


def test_replay_goes_first_and_blocks_until_it_succeeds(lane: Lane) -> None:
    lane.put("a", "b")
    lane.relay()
    letter = dead(lane.run("a", spec=BLOCKS, fail=KeyError("no")))
    assert lane.relay() == []
    lane.replay(letter)
    assert lane.relay() == ["a"]
    assert dead(lane.run("a", spec=BLOCKS, fail=KeyError("again"))) == letter
    assert lane.relay() == []
    lane.replay(letter)
    assert lane.relay() == ["a"]
    assert isinstance(lane.run("a", spec=BLOCKS), Completed)
    assert lane.relay() == ["b"]
    assert lane.ran == ["a", "a", "a"]


def test_dead_letter_blocks_only_later_jobs(lane: Lane) -> None:
    lane.put("a", "b", "c")
    lane.relay()
    first = dead(lane.run("a", fail=KeyError("no")))
    lane.relay()
    second = dead(lane.run("b", spec=BLOCKS, fail=KeyError("no")))
    lane.replay(first)
    assert lane.relay() == ["a"]
    assert isinstance(lane.run("a"), Completed)
    assert lane.relay() == []
    lane.discard(second)
    assert lane.relay() == ["c"]


def test_replay_precedes_already_published_successor(lane: Lane) -> None:
    lane.put("a", "b", "c")
    lane.relay()
    letter = dead(lane.run("a", fail=KeyError("no")))
    assert lane.relay() == ["b"]
    lane.replay(letter)
    assert lane.relay() == [], "b is with the broker"
    assert aside(lane.run("b"))
    assert lane.relay() == ["a"]
    assert lane.row("b").attempts == 0  # type: ignore[union-attr]
    assert isinstance(lane.run("a"), Completed)
    assert lane.relay() == ["b"]
    assert isinstance(lane.run("b"), Completed)
    assert lane.ran == ["a", "a", "b"]


def test_replay_waits_for_running_job(lane: Lane) -> None:
    lane.put("a", "b")
    lane.relay()
    letter = dead(lane.run("a", fail=KeyError("no")))
    lane.relay()

    def meanwhile() -> None:
        lane.replay(letter)
        assert lane.relay() == []
        lane.all("UPDATE core.inbox SET leased_until = now() - interval '1 s' WHERE job_id = 'a'")
        # An expired lease does not show that the job has stopped, so the delivery must check.
        lane.one("SELECT pg_sleep(0)")
        assert lane.relay() == []

    assert isinstance(lane.run("b", then=meanwhile), Completed)
    assert lane.relay() == ["a"]


def test_jobs_of_one_key_never_run_concurrently(lane: Lane) -> None:
    """b's lease expires while it runs. The replay of a is sent and then deferred."""
    lane.put("a", "b")
    lane.relay()
    letter = dead(lane.run("a", fail=KeyError("no")))
    lane.relay(lease=0.0)

    def meanwhile() -> None:
        lane.replay(letter)
        assert lane.relay() == ["a"]
        assert aside(lane.run("a"))

    assert isinstance(lane.run("b", then=meanwhile), Completed)
    assert lane.relay() == ["a"]
    assert isinstance(lane.run("a"), Completed)
    assert lane.ran == ["a", "b", "a"]


def test_late_duplicate_does_not_run_out_of_order(lane: Lane) -> None:
    lane.put("a", "b")
    lane.relay(lease=0.0)
    early = lane.copy("a")
    assert isinstance(lane.run("a", fail=ValueError("no")), Deferred)
    assert isinstance(lane.run(early), Stale)
    lane.relay()
    late = lane.copy("a")
    assert isinstance(lane.run("a"), Completed)
    assert lane.relay() == ["b"]
    outcomes: list[Outcome] = []
    assert isinstance(lane.run("b", then=lambda: outcomes.extend((lane.run(early), lane.run(late)))), Completed)
    assert [type(outcome) for outcome in outcomes] == [Duplicate, Duplicate]
    assert lane.ran == ["a", "a", "b"]


def test_rekeyed_job_keeps_its_position(lane: Lane) -> None:
    """The producer did not know the consumer name, so the first worker moves the row."""
    lane.put("a", task="old")
    lane.put("b")
    assert lane.relay() == ["a"]
    assert isinstance(lane.run("a"), Deferred)
    assert lane.relay() == ["a"]
    assert lane.sent["a"].consumer == "s/t"
    assert isinstance(lane.run("a"), Completed)
    assert lane.relay() == ["b"]


def test_job_also_sent_directly_keeps_its_position(lane: Lane) -> None:
    lane.put("a", "b")
    assert isinstance(lane.run(lane.copy_of_producer("a"), fail=ValueError("no")), Deferred)
    assert lane.relay() == ["a"]
    assert lane.relay() == []


def test_job_enqueued_twice_keeps_its_position(lane: Lane) -> None:
    lane.put("a", "b")
    with lane.transaction() as user:
        statement = lane.store.enqueueing.insert("s", [lane.entry("a")])
        assert user.execute(statement.sql, statement.values).all() == []
        user.commit()
    assert lane.relay() == ["a"]


def test_key_recovers_from_crash_before_waking_successor(lane: Lane) -> None:
    lane.put("a", "b")
    lane.relay()
    lane.relay()
    lane.all("DELETE FROM core.inbox WHERE job_id = 'a'")  # as if the process was killed right after its commit
    assert lane.relay() == []
    assert lane.repair_order() == 1
    assert lane.relay() == ["b"]


def test_job_sent_back_while_its_predecessor_ends_does_not_wait_for_a_scan_of_all_keys(lane: Lane, monkeypatch) -> None:
    monkeypatch.setattr("harness.relay.dispatcher.REPAIR_KEYS", 2)
    for key in "abcdef":
        lane.put(f"other {key}", key=key)
    lane.put("a", "b", key="z")
    relay = lane.make_relay()
    relay.step()
    lane.all("DELETE FROM core.inbox WHERE job_id = 'a'")  # its wake-up came before the relay's commit
    assert relay.dispatcher.repair_order() == 1
    assert lane.relay() == ["b"]


def test_replay_waits_for_a_running_job_that_commits_checkpoints(lane: Lane) -> None:
    lane.put("a", "b")
    lane.relay()
    dead = lane.run("a", fail=KeyError())
    assert lane.relay() == ["b"]

    def handler(args: Any, kwargs: Any, session: Any, job: Any) -> None:
        job.checkpoint(1)
        lane.replay(dead.dead_letter_id)
        assert lane.relay() == []
        job.checkpoint(2)

    outcome = deliver(lane.database, lane.store, lane.copy("b"), GOES_ON, [], {}, handler, LIMITS)
    assert (type(outcome), lane.relay()) == (Completed, ["a"])


def published_to(lane: Lane, published: list[str]) -> Any:
    def publish(row: InboxRow) -> None:
        lane.sent[row.job_id] = row
        published.append(row.job_id)

    return row_by_row(publish)


@pytest.mark.slow
def test_concurrent_relays_send_one_job_per_key(lane: Lane) -> None:
    for number in range(40):
        lane.put(*(f"{number}-{n}" for n in range(5)), key=f"key {number}")
    for _ in range(5):
        published: list[str] = []
        relays = [lane.make_relay(batch=7) for _ in range(4)]
        for relay in relays:
            relay.dispatcher.outlet.publish = published_to(lane, published)
        threads = [threading.Thread(target=lambda r=relay: [r.step() for _ in range(20)]) for relay in relays]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert len(published) == 40
        assert len({name.split("-")[0] for name in published}) == 40
        for name in published:
            assert isinstance(lane.run(name), Completed)
    by_key: dict[str, list[str]] = {}
    for name in lane.ran:
        by_key.setdefault(name.split("-")[0], []).append(name.split("-")[1])
    assert set(map(tuple, by_key.values())) == {("0", "1", "2", "3", "4")}


def test_jobs_restored_from_another_server_are_reordered(lane: Lane) -> None:
    lane.put("a", "b", "c")
    lane.relay()
    letter = dead(lane.run("a", spec=BLOCKS, fail=KeyError("no")))
    for table in ("inbox", "order_places"):
        lane.all(f"UPDATE core.{table} SET sequence = sequence + 1000000000")
    lane.put("new")
    with lane.database.begin() as session:
        assert lane.store.order.ahead(session, "s") == 3
        assert lane.store.order.renumber(session, "s") == 3
        assert lane.store.order.ahead(session, "s") == 0
    lane.all("UPDATE core.inbox SET leased_until = NULL, relay_error = NULL")
    assert lane.relay() == []
    lane.replay(letter)
    for name in ("a", "b", "c", "new"):
        assert lane.relay() == [name]
        assert isinstance(lane.run(name), Completed)
