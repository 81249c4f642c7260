"""Jobs with external effects in the CLI, the replay sweep and the pytest plugin."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
from celery import Celery
from sqlalchemy import text
from sqlalchemy.orm import Session

from harness import Harness, Job, JobTask, OutcomeUnknown, UsageError
from harness.core.errors import ConfigError
from harness.core.ids import idempotency_key
from harness.failures.failure import Reason
from harness.maintenance.sweep import sweep
from harness.outcomes.outcome import Completed, Dead
from harness.store.fence import FenceState, Key
from harness.testing.jobs import Jobs
from harness.worker.request import ExternalRequest, JobRequest
from tests.ops.cli.conftest import Shell, shell
from tests.rigs.dead_letters import Place, arrival, decode, job

__all__ = ["shell"]


@pytest.fixture
def harness(database: str) -> Iterator[Harness]:
    app = Celery("outside", broker="memory://", set_as_current=False)
    made = Harness(app, database_url=database, sentry=False)
    yield made
    made.close()
    app.close()


@pytest.mark.parametrize(
    ("options", "fragment"),
    [
        ({"effects": "external"}, "time_limit=None"),
        ({"effects": "external", "time_limit": 0}, "time_limit=0"),
        ({"effects": "external", "time_limit": float("inf")}, "time_limit=inf"),
        ({"effects": "outside"}, "effects='outside': it must be"),
        ({"effects": "external", "time_limit": 30, "claim_margin": 0}, "claim_margin=0"),
        ({"unknown": (OSError,)}, "unknown= is for jobs"),
    ],
)
def test_invalid_options_are_rejected_at_definition(harness: Harness, options: dict[str, Any], fragment: str) -> None:
    with pytest.raises((ConfigError, UsageError), match=fragment):

        @harness.job(name="wrong", shared=False, **options)
        def wrong() -> None: ...


def test_task_class_can_declare_external_effects(harness: Harness) -> None:
    class Charges(JobTask):
        abstract = True
        effects = "external"
        time_limit = 20
        unknown = TimeoutError

    @harness.app.task(base=Charges, name="charge", shared=False)
    def charge(session: Session) -> None: ...

    @harness.job(name="plain", shared=False)
    def plain(session: Session) -> None: ...

    external = harness.jobs()["charge"].external
    assert external is not None
    assert (external.limit, external.margin, external.unknown) == (20.0, 30.0, (TimeoutError,))
    assert harness.jobs()["plain"].external is None
    assert charge.Request == f"{ExternalRequest.__module__}:{ExternalRequest.__name__}"
    assert plain.Request == f"{JobRequest.__module__}:{JobRequest.__name__}"


def test_unknown_outcome_is_never_replayed_automatically(place: Place) -> None:
    first, second = place.dead("a", reason=Reason.outcome_unknown), place.dead("b")
    counts = sweep(place.database, place.store, job(lambda *_: True), "beat", place.events, decode)
    assert (counts["replayed"], counts["surfaced"]) == (1, 1)
    assert "not repeated automatically" in str(place.letter(first).surfaced)
    assert place.letter(second).status == "replayed"
    assert place.state("a") is FenceState.DEAD


def test_filtered_replay_skips_unknown_outcomes(place: Place, shell: Shell) -> None:
    unknown, other = place.dead("a", reason=Reason.outcome_unknown), place.dead("b")
    late = place.dead("c", reason=Reason.too_old)
    printed = shell("dead-letters", "replay", "--task", "pay", "--dry-run")
    assert f"would replay 1 dead letter: {other};" in printed.stdout
    assert "2 dead letters skipped: outcome_unknown, too_old, conflict, swallowed must be selected" in printed.stderr
    assert shell.json("dead-letters", "replay", "--task", "pay", "--yes")["replayed"] == 1
    assert place.state("a") is FenceState.DEAD
    stated = ("--no-effect", "--note", "not at the bank")
    named = shell.json("dead-letters", "replay", "--reason", "outcome_unknown", "--dry-run", *stated)
    assert [each["dead_letter_id"] for each in named["results"]] == [unknown]
    discarded = shell.json("dead-letters", "discard", "--task", "pay", "--dry-run", "--note", "x")
    assert [each["dead_letter_id"] for each in discarded["results"]] == [unknown, late]
    assert shell.json("dead-letters", "replay", str(unknown), *stated)["replayed"] == 1
    assert place.state("a") is FenceState.WAITING


def test_dead_letter_names_a_key_only_if_its_handler_can_read_one(place: Place, shell: Shell) -> None:
    @shell.harness.job(name="charge", shared=False, effects="external", time_limit=30)
    def charge(job: Job, account: int) -> None: ...

    @shell.harness.job(name="wire", shared=False, effects="external", time_limit=30)
    def wire(account: int) -> None: ...

    letters = [place.dead("a", task, reason=Reason.outcome_unknown) for task in ("charge", "wire")]
    with_key, keyless = (shell("dead-letters", "show", letter).stdout for letter in letters)
    assert idempotency_key("billing/charge", "a") in with_key
    assert "only if the handler passes job.idempotency_key on" in with_key
    assert "Look for the call in the other service, by its time and the job's arguments." in keyless
    assert "idempotency" not in keyless + shell("dead-letters", "show", place.dead("b", "charge")).stdout


def test_inbox_shows_claimed_jobs(place: Place, shell: Shell) -> None:
    with place.database.begin() as session:
        place.store.fence.take(session, Key("a", "billing/pay"), FenceState.CLAIMED, relayed=False)
        place.store.inbox.add(session, arrival("a"))
        place.store.inbox.mark_claimed(session, Key("a", "billing/pay"), 10**17, seconds_left=60)
        place.store.inbox.add(session, arrival("b"), delay=30)
    [waits, claimed] = shell.json("inbox")["jobs"]
    assert (waits["claimed"], claimed["claimed"], claimed["job_id"]) == (False, True, "a")
    assert "claimed, until " in shell("inbox").stdout


def test_pytest_plugin_runs_external_job_lifecycle(harness: Harness) -> None:
    seen: list[Any] = []

    @harness.job(name="charge", shared=False, effects="external", time_limit=20)
    def charge(session: Session, job: Job, how: str = "") -> str:
        seen.append((jobs.rows()[0].state, job.idempotency_key))
        session.execute(text("CREATE TABLE noted ()"))
        if how == "unknown" and len(seen) == 1:
            raise OutcomeUnknown("no answer")
        return "paid"

    engine = harness.database.engine
    with engine.connect() as connection, Jobs(harness, connection) as jobs:
        outcome = jobs.run(charge, how="unknown", job_id="order-1")
        assert isinstance(outcome, Dead)
        jobs.assert_dead(charge, reason=Reason.outcome_unknown)
        [ran] = jobs.replay(charge)
        assert ran.outcome == Completed("paid", 1)
        jobs.assert_done(charge)
        assert seen == [("claimed", idempotency_key("outside/charge", "order-1"))] * 2
        connection.rollback()


def test_call_without_broker_uses_one_transaction(harness: Harness) -> None:
    @harness.job(name="charge", shared=False, effects="external", time_limit=20)
    def charge(session: Session, job: Job) -> str:
        return job.idempotency_key

    first = charge.apply(task_id="order-1").get()
    assert first == idempotency_key("outside/charge", "order-1")
    assert charge.apply(task_id="order-1").get() == first, "a duplicate has the first one's result"


def test_idempotency_key_is_a_valid_header_value() -> None:
    keys = {idempotency_key("shop/charge", job_id) for job_id in ("order-1", "ordér-1\r\n", "x" * 10_000)}
    assert all(len(key) == 36 and key.isascii() and key.isprintable() for key in keys)
    assert len(keys) == 3
    assert idempotency_key("shop/charge", "order-1") != idempotency_key("shop/ship", "order-1")
    assert idempotency_key("shop/charge", "order-1") == "970f5513-0b0f-5d3d-9ab6-4ecffc13ff1b", "it never changes"
