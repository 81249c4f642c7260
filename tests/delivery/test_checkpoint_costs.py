"""A checkpoint costs what its state needs, whatever the size of the job's message."""

import random
import tracemalloc
from contextlib import ExitStack, contextmanager
from dataclasses import replace

import pytest
from sqlalchemy import event

from harness import UsageError
from harness.outcomes.outcome import Completed, Dead
from harness.store.running.checkpoints import MAX_STATE_BYTES, Checkpoint
from tests.delivery.checkpointing import run_until_killed
from tests.delivery.running import DELIVERY, Runner, write
from tests.rigs.dead_letters import Place

SIZE = 2**20


def build_large_delivery():
    message = replace(DELIVERY.arrival.message, body=random.Random(0).randbytes(SIZE))
    return replace(DELIVERY, arrival=replace(DELIVERY.arrival, message=message))


@contextmanager
def tracing_peak():
    """Yield a list that receives the most bytes that the block had allocated."""
    peak = []
    tracemalloc.start()
    try:
        yield peak
        peak.append(tracemalloc.get_traced_memory()[1])
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("has_callbacks", [False, True])
def test_checkpoints_write_the_message_to_the_wal_once(own_database, monkeypatch, has_callbacks):
    commits = []

    def handler(session, job):
        if has_callbacks:
            event.listen(session, "after_commit", commits.append)
        for step in range(30):
            job.checkpoint(step)

    with ExitStack() as cleanup:
        place = Place(own_database)
        cleanup.callback(place.database.dispose)
        start = place.one("SELECT pg_current_wal_insert_lsn()::text")
        assert Runner(place, monkeypatch).run(handler, build_large_delivery()) == Completed()
        written = place.one("SELECT pg_current_wal_insert_lsn() - CAST(:start AS pg_lsn)", start=start)
        assert place.run("SELECT FROM core.inbox") == []
    copies = 2 if has_callbacks else 1  # the last commit keeps one for a dead letter about its callbacks
    assert (written // SIZE, len(commits) >= 30) == (copies, has_callbacks)


@pytest.mark.parametrize("atomic", [True, False])
def test_later_checkpoints_neither_send_nor_read_the_message(runner, atomic):
    def handler(session, job):
        job.checkpoint(0)
        with tracing_peak() as peak:
            job.checkpoint(1)
            job.checkpoint(2)
        return peak[0]

    assert runner.run(handler, build_large_delivery(), atomic=atomic).result < SIZE / 4


def test_resumed_job_keeps_its_message_across_further_checkpoints(runner):
    delivery = build_large_delivery()
    run_until_killed(runner, delivery)

    def handler(session, job):
        for step in (2, 3, 4):
            job.checkpoint(step)
        raise UsageError("stop")

    assert isinstance(runner.run(handler, runner.relay()), Dead)
    assert bytes(runner.place.one("SELECT body FROM core.dead_letters")) == delivery.arrival.message.body


def test_early_commit_after_checkpoints_removes_the_row(runner, place):
    def handler(session, job):
        job.checkpoint(1)
        job.checkpoint(2)
        job.commit()
        return place.run("SELECT job_id ~ '#callbacks-' FROM core.inbox")

    assert runner.run(handler) == Completed([(True,)]), "only the claim of the rest of the handler is left"
    assert place.run("SELECT FROM core.inbox") == []


@pytest.mark.parametrize("atomic", [True, False])
def test_state_above_the_limit_fails_the_job_and_keeps_the_last_checkpoint(runner, place, atomic):
    def handler(session, job):
        job.checkpoint(1)
        if atomic:
            write(session)
        job.checkpoint("x" * MAX_STATE_BYTES)

    outcome = runner.run(handler, atomic=atomic)
    assert (type(outcome), runner.read_notes()) == (Dead, [])
    assert "state exceeds 16 MiB" in outcome.failure.message
    assert Checkpoint.decode(place.one("SELECT result FROM core.processed_jobs")).state == 1


@pytest.mark.parametrize(
    "build",
    [
        lambda: "x" * 2 * MAX_STATE_BYTES,
        lambda: {"x" * 2 * MAX_STATE_BYTES: 1},
        lambda: ["x" * SIZE] * 300,
        lambda: [10**4000] * 100_000,
        lambda: [[0] * 3_000_000] * 6_000_000,
    ],
    ids=["text", "key", "texts", "numbers", "lists"],
)
def test_huge_state_is_refused_before_it_is_encoded(build):
    checkpoint = Checkpoint(1, build())
    with tracing_peak() as peak, pytest.raises(UsageError, match="exceeds 16 MiB"):
        checkpoint.encode()
    assert peak[0] < SIZE


@pytest.mark.parametrize(("letter", "size"), [("x", 1), ("é", 6)])
def test_limit_counts_the_bytes_of_the_json(letter, size):
    largest = [letter * ((MAX_STATE_BYTES - len('[""]')) // size)]
    assert Checkpoint.decode(Checkpoint(1, largest).encode()).state == largest
    with pytest.raises(UsageError, match="exceeds 16 MiB"):
        Checkpoint(1, [largest[0] + letter]).encode()


def test_state_that_contains_itself_is_refused():
    state = []
    state.append(state)
    with pytest.raises(UsageError, match="must be a JSON value"):
        Checkpoint(1, state).encode()
