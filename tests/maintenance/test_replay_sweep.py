"""Automatic replay through `can_replay`."""

import math
import random
import threading
from collections.abc import Mapping
from contextlib import closing
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest
from celery import Celery
from sqlalchemy import text
from sqlalchemy.orm import Session

from harness import Harness
from harness.arguments.message import Message
from harness.db.database import Database
from harness.db.errors import DatabaseUnavailable
from harness.failures.failure import Reason
from harness.maintenance.sweep import sweep
from harness.outcomes.outcome import Events
from harness.store.fence import FenceState
from tests.rigs.dead_letters import SERVICE, Place, arrival, decode, job, message

NONE = {"replayed": 0, "resolved": 0, "not_yet": 0, "surfaced": 0, "skipped": 0, "failed": 0}


def run(place: Place, jobs: Mapping[str, Any], **more: Any) -> dict[str, int]:
    """Return the non-zero counts."""
    database = more.get("database", place.database)
    counts = sweep(database, place.store, jobs, "beat", place.events, more.get("decode", decode))
    assert counts.keys() == NONE.keys()
    return {name: count for name, count in counts.items() if count}


def always(session: Session, arguments: Mapping[str, Any]) -> bool:
    return True


def never(session: Session, arguments: Mapping[str, Any]) -> bool:
    return False


def test_gate_decides_by_arguments_and_database(place: Place) -> None:
    place.run("CREATE TABLE open_accounts (account int)")
    first, second = place.dead("a"), place.dead("b", message=message("b", args=["8"]))
    seen: list[Mapping[str, Any]] = []

    def gate(session: Session, arguments: Mapping[str, Any]) -> bool:
        seen.append(arguments)
        found = session.execute(text("SELECT 1 FROM open_accounts WHERE account = :account"), dict(arguments))
        return found.first() is not None

    before = place.letter(first), place.letter(second)
    assert run(place, job(gate)) == {"not_yet": 2}
    assert seen == [{"account": 7, "points": 1}, {"account": 8, "points": 1}]
    assert (place.letter(first), place.letter(second)) == before
    assert place.audit(first) == place.audit(second) == []

    place.run("INSERT INTO open_accounts VALUES (8)")
    assert run(place, job(gate)) == {"replayed": 1, "not_yet": 1}
    assert place.letter(first) == before[0]
    assert place.state("a") is FenceState.DEAD
    assert place.waiting("b").letter_id == second
    assert (place.waiting("b").attempts, place.waiting("b").message.queue) == (0, "payments")
    assert place.audit(second) == [("replayed", "beat", "allowed by can_replay")]
    assert run(place, job(gate)) == {"not_yet": 1}


def test_short_sweeps_reach_every_dead_letter_although_the_oldest_stay(
    place: Place, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock, asked = SimpleNamespace(now=0.0, monotonic=lambda: clock.now), []

    def slow_and_closed(session: Session, arguments: Mapping[str, Any]) -> bool:
        clock.now += 1
        asked.append(arguments["account"])
        return False

    monkeypatch.setattr("harness.maintenance.sweep.time", clock)
    monkeypatch.setattr("harness.maintenance.sweep.random", random.Random(1))
    for number in range(10):
        place.dead(f"j{number}", message=message(f"j{number}", args=[number]))
    for _ in range(20):
        counts = sweep(place.database, place.store, job(slow_and_closed), "beat", place.events, decode, timeout=4)
        assert (counts["not_yet"], counts["skipped"], asked[-4:-2]) == (4, 6, [0, 1])
    assert set(asked) == set(range(10))


@pytest.mark.parametrize(
    ("conf", "seconds"), [({}, 30), ({"task_time_limit": 20}, 10), ({"harness_replay_every": None}, math.inf)]
)
def test_scheduled_sweep_ends_before_the_next_and_within_the_time_limit(place, monkeypatch, conf, seconds) -> None:
    app, timeouts = Celery(SERVICE, broker="memory://", set_as_current=False), []
    app.conf.update(conf)
    monkeypatch.setattr("harness.ops.periodic.actions.sweep", lambda *_, timeout, **__: timeouts.append(timeout))
    with closing(Harness(app, database_url=place.url)):
        task = app.tasks["harness.replay"]
        task()
        task.push_request(expires="2100-01-01T00:00:00+00:00")
        task.run()
    assert timeouts == [math.inf, seconds], "only a sweep that beat has sent is cut short"


def test_sweep_is_limited_to_own_gated_jobs(place: Place) -> None:
    letters = [
        place.dead("a", task="other"),
        place.dead("b", service="shop"),
        place.dead("c", task="pay2"),
    ]
    assert run(place, job(None) | job(None, task="other")) == {}
    assert run(place, job(always)) == {}
    for letter_id, service in zip(letters, (SERVICE, "shop", SERVICE), strict=True):
        assert place.letter(letter_id, service).status == "pending_review"


def test_sweep_replays_only_pending_dead_letters(place: Place) -> None:
    place.run("UPDATE core.dead_letters SET status = 'replayed' WHERE id = :id", id=place.dead("a"))
    place.run(
        "UPDATE core.dead_letters SET resolved_at = now(), status = 'replayed' WHERE id = :id", id=place.dead("b")
    )
    assert run(place, job(always)) == {}


def test_job_that_has_succeeded_is_resolved(place: Place) -> None:
    letter_id = place.dead("a")
    place.done("a")
    assert run(place, job(always)) == {"resolved": 1}
    assert place.letter(letter_id).resolved_at is not None
    assert place.waiting("a") is None


def test_too_many_replays_are_surfaced_once(place: Place) -> None:
    letter_id = place.dead("a")
    for _ in range(2):
        assert run(place, job(always, max_replays=2)) == {"replayed": 1}
        place.run("DELETE FROM core.inbox")
        place.dead("a")
    assert run(place, job(always, max_replays=2)) == {"surfaced": 1}
    assert "2 times" in place.letter(letter_id).surfaced
    assert place.letter(letter_id).status == "pending_review"
    assert place.audit(letter_id)[-1][:2] == ("surfaced", "beat")
    assert run(place, job(always, max_replays=2)) == {}
    assert [action for action, *_ in place.audit(letter_id)] == ["replayed", "replayed", "surfaced"]


def test_too_old_is_surfaced_by_the_databases_clock(place: Place) -> None:
    young, old = place.dead("a"), place.dead("b")
    place.run("UPDATE core.dead_letters SET created_at = now() - interval '3540 s' WHERE id = :id", id=young)
    place.run("UPDATE core.dead_letters SET created_at = now() - interval '3601 s' WHERE id = :id", id=old)
    assert run(place, job(never, max_age=3600.0)) == {"not_yet": 1, "surfaced": 1}
    assert place.letter(young).surfaced is None
    assert "1:00:00" in place.letter(old).surfaced


def writes(session: Session, arguments: Mapping[str, Any]) -> bool:
    session.execute(text("INSERT INTO looked VALUES (1)"))
    return True


def raises(session: Session, arguments: Mapping[str, Any]) -> bool:
    raise RuntimeError("the gate is broken")


def swallows(session: Session, arguments: Mapping[str, Any]) -> bool:
    with pytest.raises(Exception, match="division"):
        session.execute(text("SELECT 1 / 0"))
    return True


def commits(session: Session, arguments: Mapping[str, Any]) -> bool:
    session.commit()
    return True


def commits_on_driver(session: Session, arguments: Mapping[str, Any]) -> bool:
    session.connection().connection.dbapi_connection.commit()  # type: ignore[union-attr]
    session.execute(text("INSERT INTO looked VALUES (1)"))
    return True


def executes_commit(session: Session, arguments: Mapping[str, Any]) -> bool:
    session.execute(text("COMMIT"))
    return True


@pytest.mark.parametrize("gate", [writes, raises, swallows, commits, commits_on_driver, executes_commit])
def test_faulty_gate_is_logged_and_changes_nothing(place: Place, gate: Any, caplog: pytest.LogCaptureFixture) -> None:
    place.run("CREATE TABLE looked (n int)")
    bad, good = place.dead("a"), place.dead("b", task="other")
    before = place.letter(bad)
    assert run(place, job(gate) | job(always, task="other")) == {"failed": 1, "replayed": 1}
    assert place.letter(bad) == before
    assert place.state("a") is FenceState.DEAD
    assert place.audit(bad) == []
    assert place.one("SELECT count(*) FROM looked") == 0
    assert place.letter(good).status == "replayed"
    assert f"dead letter {bad} of pay" in caplog.text


def test_message_that_does_not_fit_the_handler_is_left_alone(place: Place) -> None:
    place.dead("a", message=message("a", account="seven"))
    place.dead("b", message=Message(b"\xff\x00", "application/json", "utf-8", {}, {}, "payments"))
    assert run(place, job(always)) == {"skipped": 2}
    assert place.one("SELECT count(*) FROM core.inbox") == 0


def test_concurrent_sweeps_replay_once(place: Place) -> None:
    letters = [place.dead(f"j{n}") for n in range(20)]
    asked: list[int] = []
    start = threading.Barrier(4)
    totals: list[dict[str, int]] = []

    def gate(session: Session, arguments: Mapping[str, Any]) -> bool:
        asked.append(1)
        session.execute(text("SELECT pg_sleep(0.005)"))
        return True

    def beat() -> None:
        database = Database(place.url, pool_size=2)
        start.wait()
        totals.append(sweep(database, place.store, job(gate), "beat", Events(), decode))
        database.dispose()

    threads = [threading.Thread(target=beat) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert sum(total["replayed"] for total in totals) == 20
    assert sum(total["failed"] for total in totals) == 0
    assert len(asked) == 20
    for letter_id in letters:
        assert place.letter(letter_id).replays == 1
        assert len(place.audit(letter_id)) == 1
    assert place.one("SELECT count(*) FROM core.inbox") == 20


def test_gate_runs_without_row_lock(place: Place) -> None:
    """If an operator replays the dead letter meanwhile, the sweep does not replay it again."""
    letter_id = place.dead("a")

    def gate(session: Session, arguments: Mapping[str, Any]) -> bool:
        place.run("SET LOCAL lock_timeout = '1s'; UPDATE core.dead_letters SET updated_at = now()")
        from harness.maintenance.replay import replay

        replay(place.database, place.store, SERVICE, letter_id, "ann", place.events)
        return True

    assert run(place, job(gate)) == {"skipped": 1}
    assert [actor for _, actor, _ in place.audit(letter_id)] == ["ann"]
    assert place.letter(letter_id).replays == 1


def test_failure_during_gate_requires_new_check(place: Place) -> None:
    letter_id = place.dead("a")

    def gate(session: Session, arguments: Mapping[str, Any]) -> bool:
        from harness.maintenance.replay import replay

        replay(place.database, place.store, SERVICE, letter_id, "ann", place.events)
        place.run("DELETE FROM core.inbox")
        place.dead("a")
        return True

    assert run(place, job(gate)) == {"skipped": 1}
    assert place.letter(letter_id).replays == 1


def test_sweep_skips_running_job(place: Place) -> None:
    """The sweep skips a locked fence and continues."""
    place.dead("a")
    place.dead("b")
    with place.database.begin() as session:
        place.store.fence.get(session, arrival_key("a"), lock=True)
        assert run(place, job(always)) == {"skipped": 1, "replayed": 1}


def arrival_key(job_id: str) -> Any:
    from harness.store.fence import Key

    where = arrival(job_id)
    return Key(where.job_id, where.consumer)


def test_outage_raises_database_unavailable(place: Place) -> None:
    with pytest.raises(DatabaseUnavailable):
        run(place, job(always), database=Database("postgresql://postgres@127.0.0.1:1/none"))


def test_disconnect_during_gate_is_an_outage(place: Place) -> None:
    place.dead("a")

    def gate(session: Session, arguments: Mapping[str, Any]) -> bool:
        pid = session.execute(text("SELECT pg_backend_pid()")).scalar_one()
        place.run("SELECT pg_terminate_backend(:pid, 5000)", pid=pid)
        session.execute(text("SELECT 1"))
        return True

    with pytest.raises(DatabaseUnavailable):
        run(place, job(gate))
    assert place.state("a") is FenceState.DEAD


def test_sweep_leaves_every_doubtful_or_late_reason_to_an_operator(place: Place) -> None:
    letters = {reason: place.dead(reason, reason=reason) for reason in Reason}
    run(place, job(always))
    left = {reason: place.letter(letter_id) for reason, letter_id in letters.items() if place.state(reason) == "dead"}
    assert left.keys() == {"too_old", "expired", "conflict", "outcome_unknown", "swallowed", "revoked"}
    assert [reason for reason, letter in left.items() if not letter.surfaced] == ["revoked"]


@pytest.mark.parametrize(("year", "result"), [(2001, "surfaced"), (2200, "replayed")])
def test_sweep_respects_the_deadline_of_a_job_that_failed_before_it(place: Place, year, result) -> None:
    sent = message("a", account=7)
    place.dead("a", message=replace(sent, headers=sent.headers | {"expires": f"{year}-01-01T00:00:00+00:00"}))
    assert run(place, job(always)) == {result: 1}
