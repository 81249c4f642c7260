"""A sweep reports the dead letters that their own process could not: at least once, but not repeatedly."""

from __future__ import annotations

from harness.observe.reports import report, report_forgotten
from harness.outcomes.outcome import Event, JobDead
from tests.rigs.dead_letters import SERVICE, Place

LATER = "UPDATE core.dead_letters SET updated_at = now() - interval '2 minutes'"


def sweep(place: Place) -> int:
    return report_forgotten(place.database, place.store, SERVICE, place.events)


def test_unreported_dead_letter_is_reported_once(place: Place) -> None:
    letter_id = place.dead("a", tenant="t1", correlation_id="corr")
    assert (sweep(place), place.emitted) == (0, []), "its own process may still report it"
    place.run(LATER)
    assert sweep(place) == 1
    [event] = place.emitted
    assert isinstance(event, JobDead)
    assert (event.dead_letter_id, event.job_id, event.correlation_id) == (letter_id, "a", "corr")
    assert (event.reason, event.attempt, event.error_type, event.fingerprint) == ("exhausted", 5, "Timeout", "f1f2f3f4")
    assert place.letter(letter_id).alerted_at is not None
    assert sweep(place) == 0


def test_dead_letter_is_reported_again_only_after_new_failure(place: Place) -> None:
    letter_id = place.dead("a")
    event = JobDead(
        service=SERVICE, consumer="c", job_id="a", reason=place.letter(letter_id).reason, dead_letter_id=letter_id,
        error_type="E", message="", fingerprint="", traceback="",
    )  # fmt: skip
    report(place.database, place.store, place.events, event)
    place.run(LATER)
    assert (place.emitted, sweep(place)) == ([event], 0)

    assert place.dead("a") == letter_id
    place.run(LATER)
    assert sweep(place) == 1


def test_closed_old_and_other_services_dead_letters_are_skipped(place: Place) -> None:
    place.dead("other", service="shop")
    old = place.dead("old")
    discarded = place.dead("discarded")
    place.run(LATER)
    place.run("UPDATE core.dead_letters SET updated_at = now() - interval '2 days' WHERE id = :id", id=old)
    with place.database.begin() as session:
        place.store.dead_letters.discard(session, [discarded], actor="ann", reason="a test")
    place.run(LATER + " WHERE id = :id", id=discarded)
    assert sweep(place) == 0


def test_concurrent_sweeps_report_once(place: Place) -> None:
    place.dead("a")
    place.run(LATER)
    inner: list[int] = []

    def another(event: Event) -> None:
        inner.append(sweep(place))

    place.events.subscribe(another)
    assert (sweep(place), inner) == (1, [0])
