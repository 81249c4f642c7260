"""Replaying, resolving and discarding one dead letter."""

import threading

import pytest
from sqlalchemy.exc import DBAPIError

from harness.core.errors import (
    AlreadyReplayed,
    DeadLetterChanged,
    DeadLetterClosed,
    JobBusy,
    NoSuchDeadLetter,
    ReasonMissing,
    Refused,
)
from harness.delivery.types import Delivery, Timeouts
from harness.maintenance.replay import Result, discard, replay
from harness.outcomes.outcome import Discarded, Replayed
from harness.store.fence import FenceState
from tests.delivery.running import attempt as work
from tests.rigs.dead_letters import SERVICE, Place, arrival


def again(place: Place, letter_id: int, **more: object) -> Result:
    return replay(place.database, place.store, SERVICE, letter_id, "ann", place.events, **more)  # type: ignore[arg-type]


def close(place: Place, letter_id: int, reason: str = "not needed", **more: object) -> Result:
    return discard(place.database, place.store, SERVICE, letter_id, "ann", place.events, reason, **more)  # type: ignore[arg-type]


def test_dead_job_goes_back_to_the_inbox_with_its_message(place: Place) -> None:
    letter_id = place.dead("a", ordering_key="k", sequence=41, tenant="t1", priority=3, correlation_id="c")
    before = place.letter(letter_id)

    assert again(place, letter_id, reason="provider is back") is Result.replayed

    row, letter = place.waiting("a"), place.letter(letter_id)
    assert row.message == before.message
    assert (row.sequence, row.ordering_key, row.tenant, row.priority, row.correlation_id) == (41, "k", "t1", 3, "c")
    assert (row.attempts, row.deliveries, row.failures, row.letter_id) == (0, 0, [], letter_id)
    assert row.generation > 0
    assert place.state("a") is FenceState.WAITING
    assert (letter.status, letter.replays, letter.reviewer, letter.resolved_at) == ("replayed", 1, "ann", None)
    assert [(e["event"], e["actor"], e["replay"]) for e in letter.lineage] == [("replayed", "ann", 1)]
    assert place.audit(letter_id) == [("replayed", "ann", "provider is back")]
    assert place.emitted == [Replayed(letter_id, "ann", SERVICE)]


def test_job_that_has_succeeded_is_resolved_and_not_sent(place: Place) -> None:
    letter_id = place.dead("a")
    place.done("a")

    assert again(place, letter_id) is Result.resolved

    assert place.waiting("a") is None
    assert place.state("a") is FenceState.DONE
    letter = place.letter(letter_id)
    assert letter.resolved_at is not None
    assert (letter.status, letter.replays) == ("replayed", 0)
    assert place.audit(letter_id) == [("resolved", "ann", None)]
    assert place.emitted == []


def test_replay_recreates_missing_fence(place: Place) -> None:
    letter_id = place.dead("a")
    place.run("DELETE FROM core.processed_jobs")
    assert again(place, letter_id) is Result.replayed
    assert place.state("a") is FenceState.WAITING


def test_replay_restores_missing_inbox_row(place: Place) -> None:
    letter_id = place.dead("a")
    again(place, letter_id)
    place.run("DELETE FROM core.inbox")
    assert again(place, letter_id) is Result.replayed
    assert place.waiting("a").letter_id == letter_id


def test_inbox_row_of_a_dead_job_does_not_hide_the_replay(place: Place) -> None:
    """A duplicate delivery that found the fence locked may have left a stale row."""
    letter_id = place.dead("a")
    with place.database.begin() as session:
        place.store.inbox.add(session, arrival("a"), deliveries=3)
    again(place, letter_id)
    row = place.waiting("a")
    assert (row.letter_id, row.deliveries) == (letter_id, 0)
    assert row.generation > 0


def test_second_replay_is_rejected(place: Place) -> None:
    letter_id = place.dead("a")
    again(place, letter_id)
    generation = place.waiting("a").generation
    with pytest.raises(AlreadyReplayed, match="already being replayed"):
        again(place, letter_id)
    with pytest.raises(AlreadyReplayed):
        close(place, letter_id)
    assert place.waiting("a").generation == generation
    assert place.letter(letter_id).replays == 1
    assert len(place.audit(letter_id)) == 1


def test_closed_and_unknown_dead_letters_are_rejected(place: Place) -> None:
    letter_id = place.dead("a")
    close(place, letter_id)
    with pytest.raises(DeadLetterClosed, match="discarded"):
        again(place, letter_id)
    with pytest.raises(DeadLetterClosed):
        close(place, letter_id)
    other = place.dead("b", service="shop")
    with pytest.raises(NoSuchDeadLetter):
        again(place, other)
    with pytest.raises(NoSuchDeadLetter):
        again(place, 10**12)
    assert place.state("b", service="shop") is FenceState.DEAD
    assert place.letter(other, "shop").status == "pending_review"


def test_closed_dead_letter_is_rejected_after_id_reuse(place: Place) -> None:
    letter_id = place.dead("a")
    again(place, letter_id)
    place.done("a")
    with place.database.begin() as session:
        place.store.dead_letters.resolve(session, place.letter(letter_id).key, "w1@host")
    place.fence("a", FenceState.WAITING)
    with pytest.raises(DeadLetterClosed, match="succeeded"):
        again(place, letter_id)


def test_failing_again_returns_the_same_dead_letter_with_its_history(place: Place) -> None:
    letter_id = place.dead("a")
    again(place, letter_id)
    place.run("DELETE FROM core.inbox")
    assert place.dead("a", error="Refused") == letter_id
    letter = place.letter(letter_id)
    assert (letter.status, letter.replays, letter.error_type) == ("pending_review", 1, "Refused")
    assert [failure["error_type"] for failure in letter.failures] == ["Timeout", "Refused"]
    assert [event["event"] for event in letter.lineage] == ["replayed", "failed_again"]
    assert again(place, letter_id) is Result.replayed


def test_stale_replay_count_is_rejected(place: Place) -> None:
    letter_id = place.dead("a")
    again(place, letter_id, seen=0)
    place.run("DELETE FROM core.inbox")
    place.dead("a")
    with pytest.raises(DeadLetterChanged):
        again(place, letter_id, seen=0)
    assert again(place, letter_id, seen=1) is Result.replayed


def test_discard(place: Place) -> None:
    letter_id = place.dead("a")
    assert close(place, letter_id, "  paid by hand ") is Result.discarded
    letter = place.letter(letter_id)
    assert (letter.status, letter.discard_reason, letter.reviewer) == ("discarded", "paid by hand", "ann")
    assert letter.resolved_at is not None
    assert place.state("a") is FenceState.DEAD
    assert place.audit(letter_id) == [("discarded", "ann", "paid by hand")]
    assert place.emitted == [Discarded(letter_id, "ann", SERVICE)]


@pytest.mark.parametrize("reason", ["", " ", "\n\t", "\u00a0"])
def test_discard_needs_a_reason(place: Place, reason: str) -> None:
    letter_id = place.dead("a")
    with pytest.raises(ReasonMissing, match="reason is required"):
        close(place, letter_id, reason)
    assert place.letter(letter_id).status == "pending_review"


def test_discard_of_a_job_that_has_succeeded_resolves(place: Place) -> None:
    letter_id = place.dead("a")
    place.done("a")
    assert close(place, letter_id) is Result.resolved
    assert place.letter(letter_id).status == "replayed"


def test_discarding_a_dead_letter_without_a_fence_keeps_late_copies_out(place: Place) -> None:
    letter_id = place.dead("a")
    place.run("DELETE FROM core.processed_jobs")
    close(place, letter_id)
    assert place.state("a") is FenceState.DEAD


def test_audit_failure_rolls_back(place: Place) -> None:
    letter_id = place.dead("a")
    place.run("ALTER TABLE core.audit_log ADD CONSTRAINT full_ CHECK (false) NOT VALID")
    with pytest.raises(DBAPIError):
        again(place, letter_id)
    assert place.state("a") is FenceState.DEAD
    assert place.waiting("a") is None
    assert place.letter(letter_id).replays == 0
    assert place.emitted == []


WAITING = "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND datname = current_database()"


class RunningJob:
    """A work transaction in another thread, stopped inside the handler."""

    def __init__(self, place: Place, job_id: str, generation: int | None) -> None:
        self.place, self.copy = place, Delivery(arrival(job_id), generation=generation, dispatches=1)
        self.inside, self.proceed, self.fail = threading.Event(), threading.Event(), False
        self.thread = threading.Thread(target=self._run)

    def _run(self) -> None:
        result = work(self.place.database, self.place.store, self.copy, self._handler, Timeouts())
        assert ("boom" in repr(result)) == self.fail

    def _handler(self, session: object, job: object) -> None:
        self.inside.set()
        assert self.proceed.wait(20)
        if self.fail:
            raise RuntimeError("boom")

    def __enter__(self) -> "RunningJob":
        self.thread.start()
        assert self.inside.wait(20)
        return self

    def __exit__(self, *_: object) -> None:
        self.proceed.set()
        self.thread.join(20)
        assert not self.thread.is_alive()


def waits_for_lock(place: Place) -> None:
    """Wait until a backend of this database is blocked on a lock."""
    for _ in range(2000):
        if place.one(WAITING):
            return
        threading.Event().wait(0.005)
    raise AssertionError("no backend is waiting for a lock")


@pytest.mark.parametrize("fails", [False, True])
def test_replay_waits_for_running_job_outcome(place: Place, fails: bool) -> None:
    letter_id = place.dead("a")
    again(place, letter_id)
    found: list[object] = []

    def attempt() -> None:
        try:
            found.append(again(place, letter_id, wait_ms=20_000))
        except Refused as error:
            found.append(type(error))

    running = RunningJob(place, "a", place.waiting("a").generation)
    running.fail = fails
    with running:
        thread = threading.Thread(target=attempt)
        thread.start()
        waits_for_lock(place)
    thread.join(20)
    if fails:
        assert found == [AlreadyReplayed]
        assert place.waiting("a") is not None
    else:
        assert found == [DeadLetterClosed]
        assert place.waiting("a") is None
        assert place.letter(letter_id).resolved_at is not None
    assert place.letter(letter_id).replays == 1


def test_replay_times_out_on_running_job(place: Place) -> None:
    letter_id = place.dead("a")
    again(place, letter_id)
    with RunningJob(place, "a", place.waiting("a").generation), pytest.raises(JobBusy, match="is running"):
        again(place, letter_id, wait_ms=50)
    assert place.letter(letter_id).resolved_at is not None


def test_replay_without_fence_waits_for_running_delivery(place: Place) -> None:
    """The replay waits for the uncommitted insert of the fence."""
    letter_id = place.dead("a")
    place.run("DELETE FROM core.processed_jobs")
    with RunningJob(place, "a", None), pytest.raises(JobBusy):
        again(place, letter_id, wait_ms=50)
    assert again(place, letter_id) is Result.resolved
    assert place.waiting("a") is None


def test_concurrent_replays_requeue_once(place: Place) -> None:
    letter_id = place.dead("a")
    results: list[object] = []
    start = threading.Barrier(8)

    def attempt() -> None:
        start.wait()
        try:
            results.append(again(place, letter_id))
        except AlreadyReplayed:
            results.append(None)

    threads = [threading.Thread(target=attempt) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert sorted(map(str, results)) == ["None"] * 7 + ["replayed"]
    assert place.letter(letter_id).replays == 1
    assert len(place.audit(letter_id)) == 1
