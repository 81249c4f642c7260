"""Counts per cause stay consistent with the dead letters, despite crashes and concurrent changes."""

from __future__ import annotations

import os
import random
import signal
import threading
from collections.abc import Callable
from datetime import timedelta

import pytest

from harness.core import failpoints as hooks
from harness.db.dbapi.direct import DirectSql
from harness.failures.failure import Reason
from harness.maintenance.replay import discard, replay
from harness.ops.letters.cause_queries import Cause, Causes, State
from harness.outcomes.outcome import Events
from harness.schema.migrations import downgrade, grants, upgrade
from harness.store.fence import Key
from tests.rigs.dead_letters import SERVICE, Place
from tests.rigs.workers import until

#: The expected counts, computed directly from the dead letters.
COUNTED = """
    SELECT service, consumer, reason, fingerprint, coalesce(tenant, '') AS tenant,
        count(*) FILTER (WHERE status = 'pending_review'),
        count(*) FILTER (WHERE status = 'pending_review' AND replays > 0),
        count(*) FILTER (WHERE status = 'pending_review' AND surfaced IS NOT NULL),
        count(*) FILTER (WHERE status = 'replayed' AND resolved_at IS NULL),
        count(*) FILTER (WHERE status = 'replayed' AND resolved_at IS NOT NULL),
        count(*) FILTER (WHERE status = 'discarded')
    FROM core.dead_letters GROUP BY 1, 2, 3, 4, 5 ORDER BY 1, 2, 3, 4, 5
"""
KEPT = """
    SELECT c.service, c.consumer, c.reason, c.fingerprint, t.tenant,
        t.pending, t.failed_again, t.surfaced, t.replaying, t.resolved, t.discarded
    FROM core.causes c JOIN core.cause_tenants t ON t.cause_id = c.id
    WHERE (t.pending, t.failed_again, t.surfaced, t.replaying, t.resolved, t.discarded) <> (0, 0, 0, 0, 0, 0)
    ORDER BY 1, 2, 3, 4, 5
"""


def count(place: Place) -> int:
    with place.database.begin("count") as session:
        return place.store.get(Causes).count(session, SERVICE)


def same(place: Place) -> bool:
    kept, counted = place.run(KEPT), place.run(COUNTED)
    assert kept == counted
    return bool(kept)


def find(place: Place, *tenants: str | None, **more: object) -> list[Cause]:
    count(place)
    with place.database.begin() as session:
        return place.store.get(Causes).find(session, SERVICE, tenants or None, **more)  # type: ignore[arg-type]


def act(place: Place, chance: random.Random, letters: dict[int, str]) -> None:
    """Apply a random store operation to a random dead letter."""
    letter_id, job_id = chance.choice(list(letters.items()))
    letter = place.letter(letter_id)
    what = chance.choice(["again", "resolve", "discard", "surface", "replay", "prune", "rekey", "alerted"])
    with place.database.begin() as session:
        if what == "prune":
            old = timedelta(0)
            place.store.dead_letters.prune(session, SERVICE, letter.tenant if letter else None, old, 2)
        elif letter is None or letter.resolved_at is not None:
            return
        elif what == "resolve":
            place.store.dead_letters.resolve(session, letter.key, "w1")
        elif what == "surface" and letter.status == "pending_review":
            place.store.dead_letters.surface(session, letter_id, "too old")
        elif what == "alerted":
            place.store.dead_letters.mark_alerted(DirectSql.of(session), letter_id)
        elif what == "rekey":
            place.store.dead_letters.rekey(session, letter_id, f"{SERVICE}/other", "w1")
        elif what == "discard":
            place.store.dead_letters.discard(session, [letter_id], actor="ann", reason="no need")
        elif what == "replay" and letter.status == "pending_review":
            place.store.dead_letters.replayed(session, [letter_id], "ann")
    if what == "again" and letter is not None and letter.status == "replayed":
        place.dead(job_id, reason=chance.choice([Reason.exhausted, Reason.crashed]), tenant=letter.tenant)


def test_counts_match_dead_letters_after_random_operations(place: Place) -> None:
    chance = random.Random(7)
    letters: dict[int, str] = {}
    for number in range(250):
        if number % 5 == 0:
            job_id, tenant = f"job-{number}", chance.choice([None, "acme", "zoo"])
            letters[place.dead(job_id, tenant=tenant, reason=chance.choice([Reason.exhausted, Reason.permanent]))] = (
                job_id
            )
        else:
            act(place, chance, letters)
        if number % 50 == 49:
            count(place)
            assert same(place)
    assert place.one("SELECT count(*) FROM core.dead_letter_changes") == 0
    assert count(place) == 0


@pytest.mark.process
@pytest.mark.parametrize("point", ["before count", "count written", "count committed"])
def test_killed_aggregation_counts_each_change_once(place: Place, point: str) -> None:
    letter_id = place.dead("a", tenant="acme")
    count(place)
    place.dead("b")
    with place.database.begin() as session:
        place.store.dead_letters.surface(session, letter_id, "too old")
    if (child := os.fork()) == 0:

        def die(passed: str, _: str) -> None:
            if passed == point:
                os.kill(os.getpid(), signal.SIGKILL)

        try:
            hooks.watcher = die
            count(place)
        finally:
            os._exit(0)
    assert os.waitpid(child, 0)[1] == signal.SIGKILL
    place.dead("c")

    def has_counted_all() -> bool:
        count(place)
        return not place.one("SELECT count(*) FROM core.dead_letter_changes")

    until(has_counted_all, 60, "the server releases the killed process's lock")
    assert same(place)


def test_counts_match_after_concurrent_writes_and_aggregation(place: Place) -> None:
    errors: list[BaseException] = []

    def run(work: Callable[[int], object]) -> None:
        try:
            for number in range(25):
                work(number)
        except BaseException as error:
            errors.append(error)

    def write(name: str) -> Callable[[int], object]:
        return lambda number: place.dead(f"{name}-{number}", tenant=name)

    work = [write("a"), write("b"), lambda _: count(place), lambda _: count(place)]
    threads = [threading.Thread(target=run, args=(each,)) for each in work]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert errors == []
    count(place)
    assert same(place)
    [cause] = find(place)
    assert (cause.pending, cause.open) == (50, 50)


def test_writers_and_aggregation_do_not_block_each_other(place: Place) -> None:
    """A burst of failures with one cause must not cause lock contention."""
    place.run(f"ALTER DATABASE {place.url.rpartition('/')[2]} SET lock_timeout = '2s'")
    place.database.dispose()
    place.dead("a")
    with place.database.begin() as session:
        assert place.store.get(Causes).count(session, SERVICE) == 1
        place.dead("b")  # while the aggregation holds the cause's row
    with place.database.begin() as session:
        place.store.dead_letters.surface(session, 1, "too old")
        place.dead("c")
        count(place)
    count(place)
    assert same(place)


def test_causes_can_be_filtered_muted_and_annotated(place: Place) -> None:
    first = place.dead("a", tenant="acme")
    newest = place.dead("b", tenant="zoo")
    place.dead("c", reason=Reason.outcome_unknown)
    place.dead("elsewhere", service="shop")
    both, doubt = find(place)
    assert (both.pending, both.newest, both.task, both.error_message) == (2, newest, "pay", "no answer")
    assert (both.state, doubt.reason) == (State.still_failing, Reason.outcome_unknown)
    [mine] = find(place, "acme")
    assert (mine.id, mine.pending, mine.newest) == (both.id, 1, first)
    assert [cause.id for cause in find(place, None)] == [doubt.id]
    assert [cause.id for cause in find(place, words="NO ANS", reason=Reason.exhausted)] == [both.id]
    assert find(place, words="nothing like it") == []
    with place.database.begin() as session:
        causes = place.store.get(Causes)
        bars = causes.bars(session, [both.id, doubt.id])
        assert sum(bars[both.id]) == 2
        assert sum(bars[both.id][-2:]) == 2  # a five-minute interval may just have ended
        assert sum(causes.bars(session, [both.id], ["zoo"])[both.id]) == 1
        assert causes.find(session, "shop", ids=[both.id]) == []
        assert causes.mute(session, SERVICE, both.id, "ann", "we know", 3600)
        assert not causes.mute(session, "shop", both.id, "ann", "we know", 3600)
        assert causes.add_note(session, SERVICE, both.id, "ann", "the bank is told")
    [muted] = find(place, muted=True)
    assert (muted.id, muted.muted_by, muted.muted_reason, muted.notes[0]["text"]) == (
        both.id, "ann", "we know", "the bank is told",
    )  # fmt: skip
    with place.database.begin() as session:
        assert place.store.get(Causes).unmute(session, SERVICE, both.id)
    assert len(find(place, muted=False)) == 2


def later(place: Place, minutes: int) -> None:
    """Move the recorded failures and successes `minutes` into the past."""
    ago = timedelta(minutes=minutes)
    place.run("UPDATE core.cause_tenants SET died_at = died_at - :ago, succeeded_at = succeeded_at - :ago", ago=ago)


def test_cause_state_follows_replays_and_discards(place: Place) -> None:
    def state() -> State:
        [cause] = find(place, states=State)
        return cause.state

    one, two = place.dead("a"), place.dead("b")
    assert state() is State.still_failing
    later(place, 11)
    assert state() is State.quiet
    events = Events()
    replay(place.database, place.store, SERVICE, one, "ann", events)
    assert state() is State.replaying
    place.dead("a")
    assert state() is State.still_failing
    later(place, 11)
    assert state() is State.failed_again
    replay(place.database, place.store, SERVICE, one, "ann", events)
    with place.database.begin() as session:
        place.store.dead_letters.resolve(session, Key("a", f"{SERVICE}/pay"), "w1")
    assert state() is State.probe_worked
    discard(place.database, place.store, SERVICE, two, "ann", events, "no need")
    assert state() is State.closed
    assert find(place) == []


def test_cause_is_blocked_only_while_jobs_wait_behind_it(place: Place) -> None:
    letter_id = place.dead("a", ordering_key="k", sequence=1)
    place.run("UPDATE core.order_places SET blocks = true")
    place.run(
        "INSERT INTO core.order_places (letter_id, service, ordering_key, xid, sequence, blocks) "
        "VALUES (:id, :service, 'k', '1', 1, true)",
        id=letter_id,
        service=SERVICE,
    )
    count(place)
    later(place, 11)
    assert find(place)[0].state is State.quiet, "nothing waits for it"
    place.wait("b")
    place.run("UPDATE core.inbox SET ordering_key = 'k', sequence = 2")
    [cause] = find(place)
    assert (cause.state, cause.blocks) == (State.blocked, 1)


def test_dead_letters_from_before_the_migration_are_counted(place: Place) -> None:
    place.dead("a", tenant="acme")
    discard(place.database, place.store, SERVICE, place.dead("b"), "ann", Events(), "no need")
    downgrade(place.url, revision="0009")
    place.dead("c")
    upgrade(place.url)
    assert count(place) == 3
    assert same(place)


def test_truncating_dead_letters_resets_counts(place: Place) -> None:
    place.dead("a")
    count(place)
    place.dead("b")
    place.run("TRUNCATE core.dead_letters")
    assert count(place) == 0
    assert find(place) == []


def test_prune_deletes_causes_without_dead_letters(place: Place) -> None:
    place.dead("a")
    place.dead("b", reason=Reason.permanent)
    count(place)
    place.run("DELETE FROM core.dead_letters WHERE reason = 'permanent'")
    count(place)
    with place.database.begin() as session:
        assert place.store.get(Causes).prune(session, SERVICE) == 1
        assert place.store.get(Causes).prune(session, SERVICE) == 0
    assert [cause.reason for cause in find(place)] == [Reason.exhausted]


def test_role_with_older_grants_can_write_dead_letters(place: Place) -> None:
    role = f"old_{place.url.rpartition('/')[2]}"
    new = ("cause", "changes")
    old = [grant for grant in grants("core", role) if not any(word in grant for word in new)]
    place.run(f"CREATE ROLE {role} LOGIN PASSWORD 'old'; {'; '.join(old)}")
    poor = Place(place.database.url.set(username=role, password="old").render_as_string(False))
    try:
        poor.dead("a")
        assert count(place) == 1
    finally:
        poor.database.dispose()
        place.run(f"DROP OWNED BY {role}; DROP ROLE {role}")


@pytest.mark.slow
def test_burst_is_counted_despite_stale_statistics(place: Place) -> None:
    """The planner expects no changes, and must not join every change against every cause."""
    place.dead("a")
    count(place)
    place.run("ANALYZE core.dead_letter_changes")
    place.run("""
        INSERT INTO core.dead_letters (service, consumer, task, job_id, body, headers, properties, queue, reason,
            attempts, error_type, error_message, traceback, fingerprint, failures)
        SELECT 'billing', 'billing/pay', 'pay', 'job-' || n, '', '{}', '{}', 'payments', 'exhausted', 5,
            'Timeout', 'no answer', '', 'f' || n % 5000, '[]' FROM generate_series(1, 20000) n""")
    place.run(f"ALTER DATABASE {place.url.rpartition('/')[2]} SET statement_timeout = '10s'")
    place.database.dispose()
    assert count(place) == 20_000
    assert same(place)
