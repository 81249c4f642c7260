"""Status texts, and the formatting of times, numbers and charts."""

from __future__ import annotations

import re
import threading
import time
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from harness.core.durations import format_duration
from harness.core.text import pluralize
from harness.failures.failure import Reason
from harness.failures.reasons import ADVICE, tracked_consumer
from harness.ops.cache import EVERY, QueryCache
from harness.ops.console.format import (
    TimeFormatter,
    arguments,
    bars,
    body_text,
    build_url,
    describe_chart,
    in_one_line,
    number,
    parse_zone,
    value_text,
)
from harness.ops.console.summaries import (
    describe_job,
    get_cause_status,
    get_letter_status,
    name_fields,
    summarize_cause,
    summarize_letter,
)
from harness.ops.console.views.letters import first_line
from harness.ops.jobs.timeline import HistoryState
from harness.ops.letters.cause_queries import Cause, State
from harness.ops.records import Details, JobLife, Row
from harness.outcomes.state import Blocker, CurrentState, Wait
from tests.rigs.workers import until

NOW = datetime(2026, 12, 17, 2, 24, 7, tzinfo=UTC)
CLOCK = TimeFormatter(NOW, ZoneInfo("Europe/Berlin"))


def plain(html: str) -> str:
    return re.sub(r"<[^>]+>", "", str(html))


# -- figures -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("ago", "said"),
    [
        (timedelta(seconds=2), "2 s ago"),
        (timedelta(minutes=12), "03:12"),
        (timedelta(hours=5), "Wed 22:24"),
        (timedelta(days=20), "27 Nov"),
        (timedelta(days=370), "12 Dec 2025"),
        (-timedelta(minutes=36), "04:00"),
        (-timedelta(days=3), "Sun 03:24"),
    ],
)
def test_times_use_viewers_time_zone(ago: timedelta, said: str) -> None:
    assert CLOCK.text(NOW - ago) == said
    mark = CLOCK.mark(NOW - ago)
    assert plain(mark) == said
    assert ("data-ago" in mark) == ("ago" in said)


def test_number_and_duration_formats() -> None:
    assert [number(1284), number(0), number(None)] == ["1,284", "0", "–"]
    assert [pluralize(1, "job"), pluralize(1284, "job")] == ["1 job", "1,284 jobs"]
    assert [pluralize(2, "sealed entry"), pluralize(2, "key")] == ["2 sealed entries", "2 keys"]
    seconds = (0, 9.4, 168, 60, 1560, 11_100, 7200, 86_400, 6 * 86_400 + 7200)
    assert [format_duration(each) for each in seconds] == [
        "0 s", "9 s", "2 min 48 s", "1 min", "26 min", "3 h 5 min", "2 h", "1 day", "6 days",
    ]  # fmt: skip


def test_unknown_zone_falls_back_to_utc() -> None:
    assert str(parse_zone("Europe%2FBerlin")) == "Europe/Berlin"
    assert [parse_zone(name) for name in (None, "Mars/Olympus", "../../etc/passwd", "\0")] == [UTC] * 4


def test_chart_shows_small_bars_and_has_description() -> None:
    counts = [0] * 33 + [1, 400, 0]
    drawn = bars(counts, width=216, height=30, hot=True)
    heights = [float(height) for height in re.findall(r'height="([\d.]+)"', drawn)]
    assert heights == [3.0, 28.0]
    assert "style" not in drawn
    assert describe_chart(counts, CLOCK) == "401 between 03:09 and 03:19, up to 400 in 5 minutes, none since"
    assert describe_chart([0] * 36, CLOCK) == "None in the last 3 hours"


def test_any_arguments_and_body_can_be_displayed() -> None:
    assert arguments({"args": [7], "kwargs": {"points": 50}}) == [("1", 7), ("points", 50)]
    assert in_one_line({"args": [], "kwargs": {"to": "a b", "n": [1, 2]}}) == "to a b, n [1, 2]"
    assert arguments(None) == []
    assert arguments("text") == [("message", "text")]
    assert value_text(list(range(99)), indent=2).count("\n") == 0
    assert value_text({"a": "x" * 90}, indent=2).count("\n") == 2
    assert body_text(b"\xff\x00") == "b'\\xff\\x00'"
    assert len(body_text(b"x" * 10**6)) < 21_000
    assert first_line("\n one \n two") == "one"


def test_urls_preserve_filters() -> None:
    kept = {"job": "a/b#c", "q": ""}
    assert build_url("/causes", kept, reason="permanent", since=None) == "/causes?job=a%2Fb%23c&reason=permanent"


# -- causes ------------------------------------------------------------------------------------------------------------

CAUSE = Cause(
    id=7,
    service="billing",
    consumer="billing/pay",
    task="pay",
    reason=Reason.exhausted,
    fingerprint="f",
    error_type="Timeout",
    error_message="no answer",
    state=State.quiet,
    pending=1284,
    failed_again=3,
    surfaced=0,
    replaying=0,
    resolved=10,
    discarded=2,
    blocks=2,
    first_at=NOW - timedelta(minutes=43),
    died_at=NOW - timedelta(seconds=2),
    succeeded_at=None,
    newest=1,
    notes=[],
    muted_until=None,
    muted_by=None,
    muted_reason=None,
)


def test_failures_count_as_jobs_until_one_has_been_replayed() -> None:
    cause = replace(CAUSE, state=State.still_failing, failed_again=0, resolved=0)
    assert plain(get_cause_status(cause, CLOCK, [0, 100, 61]).rest).startswith("At least 161 jobs failed")


def test_cause_status_labels() -> None:
    said = {}
    for state in State:
        status = get_cause_status(replace(CAUSE, state=state, replaying=92), CLOCK, [0, 100, 61])
        said[str(state)] = f"{status.word} ({status.colour}): {plain(status.rest)}"
    assert said == {
        "still_failing": "Still failing (red): It has 1,376 open jobs, and at least 161 failures in 10 minutes, "
        "the last one 2 s ago.",
        "blocked": "Blocked (red): 2 keys are blocked by its dead letters.",
        "failed_again": "Failed again (red): 3 jobs failed again after a replay.",
        "in_doubt": "In doubt (amber): These jobs may have taken effect. They are not retried automatically.",
        "replaying": "Replaying (): 92 of its jobs are being replayed.",
        "probe_worked": "Probe worked (green): The replayed jobs succeeded, and none has failed since 2 s ago.",
        "quiet": "Quiet (): No new failures since 2 s ago.",
        "cancelled": "Cancelled (): These jobs were stopped on purpose, and raise no alert.",
        "closed": "Closed (): None of its dead letters is open.",
    }


def test_successful_probe_counts_while_the_last_failure_is_still_recent() -> None:
    probed = replace(CAUSE, state=State.still_failing, failed_again=0, succeeded_at=NOW)
    assert summarize_cause(probed).do == "Replay the other 1,284."
    assert summarize_cause(replace(probed, died_at=NOW + timedelta(seconds=1))).do.endswith("as a probe.")


def test_cause_advice_fits_state_and_reason() -> None:
    early = summarize_cause(replace(CAUSE, state=State.still_failing))
    assert (early.safe, early.is_safe) == ("Yes", True)
    assert early.happened.endswith("3 failed again after a replay. Another 10 have been resolved.")
    assert early.do.endswith("Start with 10 as a probe.")
    invalid = summarize_cause(replace(CAUSE, state=State.still_failing, reason=Reason.invalid_payload))
    assert (invalid.do, invalid.safe) == (ADVICE[Reason.invalid_payload].do, "Yes")
    tracked = summarize_cause(replace(CAUSE, consumer=tracked_consumer("billing", "pay")))
    assert ("may repeat" in tracked.means, tracked.is_safe) == (True, False)
    worked = summarize_cause(replace(CAUSE, state=State.probe_worked, pending=36))
    assert (worked.do, worked.is_safe) == ("Replay the other 36.", True)
    doubt = summarize_cause(replace(CAUSE, state=State.still_failing, reason=Reason.outcome_unknown))
    assert (doubt.safe, doubt.is_safe) == ("Look first", False)


@pytest.mark.parametrize("reason", Reason)
@pytest.mark.parametrize("count", [1, 12])
def test_every_reason_has_complete_summary(reason: Reason, count: int) -> None:
    said = summarize_cause(replace(CAUSE, reason=reason, pending=count))
    for answer in (said.happened, said.means, said.do):
        assert answer[0].isupper() or answer[0].isdigit()
        assert answer.endswith(".")
        assert ".." not in answer
    assert said.do.startswith(name_fields(ADVICE[reason].do))
    assert " --" not in said.do, "the console names its own fields"
    assert ADVICE[reason].safe.startswith(said.safe)


# -- dead letters ------------------------------------------------------------------------------------------------------

ROW = Row(
    id=9,
    task="pay",
    consumer="billing/pay",
    queue="billing",
    tenant="acme",
    job_id="order-1",
    correlation_id=None,
    ordering_key="account-7",
    reason="exhausted",
    said="",
    status="pending_review",
    attempts=5,
    error_type="Timeout",
    error_message="no answer",
    fingerprint="f",
    replays=0,
    surfaced=None,
    known=True,
    died_at=NOW - timedelta(minutes=26),
    created_at=NOW - timedelta(minutes=26),
    updated_at=NOW - timedelta(minutes=26),
    resolved_at=None,
    arguments=None,
    masked_arguments=[],
)


def details(row: dict[str, Any] | None = None, **more: Any) -> Details:
    given = {"traceback": "", "failures": [], "lineage": [], "reviewer": None, "reviewed_at": None}
    given |= {"discard_reason": None, "deliveries": 1, "priority": 0, "sequence": 1, "message": None}
    given |= {"fence": "dead", "in_inbox": False, "blocks": False, "audit": []}
    changed_row = replace(ROW, **row or {})
    return Details(row=changed_row, advice=ADVICE[Reason(changed_row.reason)], **given | more)


def test_dead_letter_status_labels() -> None:
    closed = {"resolved_at": NOW - timedelta(minutes=12)}
    failing = replace(CAUSE, state=State.still_failing)
    letters = {
        "plain": (details(), 0, None),
        "of a cause that still fails": (details(), 0, failing),
        "blocking": (details(blocks=True), 18, failing),
        "failed again": (details({"replays": 1}), 0, failing),
        "in doubt": (details({"reason": "outcome_unknown"}), 0, None),
        "given up by its gate": (details({"surfaced": "it was replayed 5 times"}), 0, None),
        "in the inbox": (details(in_inbox=True), 0, failing),
        "done meanwhile": (details(fence="done"), 0, failing),
        "succeeded": (details(closed), 0, None),
        "discarded": (details(closed | {"status": "discarded"}, reviewer="Kim", discard_reason="Paid"), 0, None),
    }
    said = {}
    for name, (letter, behind, cause) in letters.items():
        status = get_letter_status(letter, CLOCK, behind, cause)
        said[name] = f"{status.word}: {plain(status.rest)}"
    assert said == {
        "plain": "Quiet: It failed at 02:58. It blocks no other jobs.",
        "of a cause that still fails": "Still failing: 1,283 other jobs failed with the same cause.",
        "blocking": "Blocked: 18 jobs of account-7 have been waiting behind it since 02:58.",
        "failed again": "Failed again: Its replay failed at 02:58.",
        "in doubt": "In doubt: This job may have taken effect. It is not retried automatically.",
        "given up by its gate": "Needs review: Automatic replay stopped: it was replayed 5 times",
        "in the inbox": "Replaying: The job is being retried. This page shows its result.",
        "done meanwhile": "Succeeded: Another delivery completed the job. The dead letter is still open.",
        "succeeded": "Succeeded: It completed at 03:12. The dead letter is closed.",
        "discarded": "Discarded: By Kim at 03:12: Paid",
    }


def test_job_state_overrides_reason_advice() -> None:
    assert summarize_letter(details()).happened == "Each of its 5 attempts failed."
    assert summarize_letter(details(fence="done")).do == "Replay it: that only closes the dead letter."
    assert summarize_letter(details(in_inbox=True)).means == "It is being replayed."
    assert not summarize_letter(details({"reason": "outcome_unknown"})).is_safe
    assert summarize_letter(details()).is_safe


def test_job_state_descriptions() -> None:
    waits = {"attempts": 4, "due_in": 168.0, "waits_for": None, "relay_error": None, "error_message": "no answer"}

    def job(state: HistoryState, row: Row | None = None, current: CurrentState | None = None, **changed: Any) -> str:
        life = JobLife("order-1", "pay", "billing/pay", state, NOW, [], waits | changed, row, current=current)
        return " / ".join(plain(part) for part in describe_job(life, CLOCK))

    effect = "It has not taken effect in the database."
    assert job(HistoryState.waiting) == (
        f"Waiting for its next attempt, in 2 min 48 s / {effect} 4 attempts have failed: no answer"
    )
    assert job(HistoryState.waiting, attempts=0, due_in=-1) == f"Waiting for its first attempt, due now / {effect}"
    behind = CurrentState("waiting", NOW, Wait.turn, blocker=Blocker("job", "order-0"))
    assert job(HistoryState.waiting, current=behind, attempts=0, waits_for="behind order-0") == (
        f"Waiting for its turn / {effect} It is behind order-0."
    )
    assert job(HistoryState.done) == "Completed / It took effect 0 s ago, once."
    assert job(HistoryState.dead, replace(ROW, said="Each of its attempts failed")) == (
        f"Dead-lettered / {effect} Each of its attempts failed: no answer"
    )


# -- live --------------------------------------------------------------------------------------------------------------


def test_cache_shares_results_by_key(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("harness.ops.cache.EVERY", 3600.0)
    looks, drawn = QueryCache(), []

    def draw() -> dict[str, str]:
        drawn.append(1)
        return {"n": str(len(drawn))}

    assert [looks.get("one", draw) for _ in range(5)] == [{"n": "1"}] * 5
    assert looks.get("another", draw) == {"n": "2"}


def test_cache_serves_stale_result_during_refresh(monkeypatch: pytest.MonkeyPatch) -> None:
    recent, found, is_free = QueryCache(), [], threading.Event()

    def find() -> int:
        found.append(threading.current_thread())
        assert is_free.wait(30)
        return len(found)

    is_free.set()
    assert recent.get("one", find, 60) == 1
    is_free.clear()
    time.sleep(EVERY)
    monkeypatch.setattr("harness.ops.cache.EVERY", 3600.0)  # the refreshed result must not expire too
    assert [recent.get("one", find, 60) for _ in range(5)] == [1] * 5
    is_free.set()
    until(lambda: recent.get("one", find, 60) == 2, 30, "the new answer")
    assert found[0] is threading.current_thread() is not found[1]
    recent.clear()
    assert recent.get("one", find, 60) == 3
