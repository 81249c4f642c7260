"""Describe causes, dead letters and jobs: status, impact, next action and replay safety."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Any

from markupsafe import Markup

from harness.brokers.outbox import AHEAD_OF_ETA
from harness.core.durations import format_duration, format_seconds
from harness.core.ids import idempotency_key
from harness.core.text import pluralize
from harness.failures.failure import Reason
from harness.failures.reasons import (
    CHECK_BEFORE_REPLAY,
    MAY_CALL_AGAIN,
    SELDOM_REPLAYED,
    STALL_WARNING,
    VANISHED,
    WRITES_ONCE,
    Advice,
    advice_for,
    get_replay_warning,
    happened,
    is_tracked,
    means,
)
from harness.ops.alerts.expected import is_routine
from harness.ops.console.format import TimeFormatter, number
from harness.ops.jobs.lookup import CONTINUED
from harness.ops.jobs.timeline import REPLAY_SUCCEEDED, STARTED, HistoryState, has_completed, is_confirmed, was_edited
from harness.ops.jobs.unfinished import UnfinishedTask
from harness.ops.letters.bulk_queries import BulkAct
from harness.ops.letters.cause_queries import Cause, Retries, State
from harness.ops.records import Details, JobLife
from harness.outcomes.state import STATES, TIMED, Blocker, CurrentState, Wait
from harness.settings import Settings
from harness.store.audit import Action
from harness.store.dead_letters import is_withdrawn

RED = "red"
AMBER = "amber"
GREEN = "green"
INK = ""
#: Number of dead letters in a probe replay.
PROBE = 10
_PUBLISHED = "The task was sent again, and no worker has reported its outcome. If it fails, its dead letter reopens."
_CONFIRMED = "The task was sent again, and succeeded."
_WITHDRAWN = "The task was presumed lost for a while, and then seen again. If it fails, it gets a new dead letter."
_COMPLETED = "The task was presumed lost for a while, and has completed."
_SURVIVOR = {
    HistoryState.waiting: "is waiting",
    HistoryState.running: "is running",
    HistoryState.done: "has succeeded",
    HistoryState.failed: "has failed",
    HistoryState.cancelled: "was cancelled",
}


@dataclass(frozen=True, slots=True)
class StatusLabel:
    """A status label with its colour, a `brief` note for lists and the `rest` of its description."""

    word: str
    colour: str
    brief: str = ""
    rest: str = ""


@dataclass(frozen=True, slots=True)
class FailureSummary:
    """The summary of a failure. `safe` is highlighted in `colour` and followed by `rest`."""

    happened: str
    means: str
    do: str
    safe: str
    colour: str
    rest: str = ""

    @property
    def is_safe(self) -> bool:
        """Whether a replay is the recommended action."""
        return self.colour == GREEN


TO_QUEUE = "the field “To queue”"
#: How the pages name each option.
_LABELS = {"--to-queue": TO_QUEUE, "--current-limits": "“Use the current time limits”"}


def name_fields(advice: str) -> str:
    """Name the fields of the pages' forms."""
    for option, label in _LABELS.items():
        advice = advice.replace(f"with {option}", f"with {label}")
    return advice


def name_keys(advice: Advice) -> Advice:
    """Name the keys of a replay's JSON body."""
    do = advice.do
    for option in _LABELS:
        do = do.replace(f"with {option}", f"with {option.removeprefix('--').replace('-', '_')}")
    return replace(advice, do=do)


# -- a cause -----------------------------------------------------------------------------------------------------------

#: States listed first on the overview.
URGENT = (State.still_failing, State.blocked, State.failed_again)


def is_urgent(cause: Cause, settings: Settings) -> bool:
    """Return whether a cause needs attention now."""
    return (cause.state in URGENT or cause.retries is not None) and not is_routine(cause, settings)


def get_cause_status(cause: Cause, clock: TimeFormatter, bars: Sequence[int] = ()) -> StatusLabel:
    """Describe a cause's status. `bars` holds its failures per five minutes, newest last."""
    status = _get_state_label(cause, clock, bars)
    if (retries := cause.retries) is None:
        return status
    if cause.state is State.replaying:
        count = f"{number(retries.count)}{'+' if retries.is_capped else ''}"
        others = 0 if retries.is_capped else cause.replaying - retries.count
        rest = f"{number(cause.replaying)} of its jobs are being replayed. " if others > 0 else ""
        return StatusLabel("Retrying", RED, f"{count} failed again", rest + retries.describe())
    return replace(status, rest=Markup("{} {}").format(status.rest, retries.describe()))


def _get_state_label(cause: Cause, clock: TimeFormatter, bars: Sequence[int]) -> StatusLabel:
    last = clock.mark(cause.died_at)
    noun = _get_noun(cause.consumer)
    match cause.state:
        case State.still_failing | State.failed_again if cause.is_expected:
            text = _sentence("The task expects this error", "and last raised it", _when(cause.died_at, clock))
            return StatusLabel("Expected", INK, "", text)
        case State.still_failing:
            recent = sum(bars[-2:])
            died = f"At least {pluralize(recent, noun)} failed in the last 10 minutes" if recent else "It keeps failing"
            if recent > 1 and (recent > cause.open or cause.failed_again or cause.replaying or cause.resolved):
                # The bars count a replayed job each time that it fails.
                died = f"It has {pluralize(cause.open, f'open {noun}')}, and at least {recent:,} failures in 10 minutes"
            begun = clock.mark(cause.first_at)
            return StatusLabel(
                "Still failing",
                RED,
                Markup("since {}").format(begun),
                _sentence(died, "the last one", _when(cause.died_at, clock)),
            )
        case State.blocked:
            keys = pluralize(cause.blocks, "key")
            verb = "is" if cause.blocks == 1 else "are"
            return StatusLabel("Blocked", RED, keys, f"{keys} {verb} blocked by its dead letters.")
        case State.failed_again:
            jobs = pluralize(cause.failed_again, noun)
            return StatusLabel("Failed again", RED, jobs, f"{jobs} failed again after a replay.")
        case State.in_doubt:
            text = f"These {noun}s may have taken effect. They are not retried automatically."
            return StatusLabel("In doubt", AMBER, "verify first", text)
        case State.replaying:
            jobs = number(cause.replaying)
            are = "is" if cause.replaying == 1 else "are"
            return StatusLabel("Replaying", INK, f"{jobs} to go", f"{jobs} of its {noun}s {are} being replayed.")
        case State.probe_worked if cause.error_type == VANISHED:
            return StatusLabel("Quiet", INK, f"{number(cause.resolved)} closed", "Some were replayed or withdrawn.")
        case State.probe_worked if is_tracked(cause.consumer):
            return StatusLabel("Replayed", INK, f"{number(cause.resolved)} sent", "None has failed again so far.")
        case State.probe_worked:
            text = _sentence("The replayed jobs succeeded", "and none has failed since", last)
            return StatusLabel("Probe worked", GREEN, f"{number(cause.resolved)} succeeded", text)
        case State.cancelled:
            return StatusLabel("Cancelled", INK, "", f"These {noun}s were stopped on purpose, and raise no alert.")
        case State.closed:
            return StatusLabel("Closed", INK, "", "None of its dead letters is open.")
        case State.quiet:
            text = Markup("No new failures since {}.").format(last)
            return StatusLabel("Quiet", INK, Markup("since {}").format(last), text)


def _get_noun(consumer: str) -> str:
    return "task" if is_tracked(consumer) else "job"


def _sentence(*parts: str) -> str:
    return Markup("{}, {} {}.").format(*parts)


def summarize_cause(
    cause: Cause, *, atomic: bool = True, external: bool = False, may_probe: bool = True
) -> FailureSummary:
    """Summarise a cause's open dead letters."""
    if cause.state is State.closed:
        done = f"{pluralize(cause.resolved, 'dead letter')} resolved, {number(cause.discarded)} discarded."
        return FailureSummary(done, "Nothing is left to decide.", "Nothing.", "Nothing to replay", INK, ".")
    what = happened(cause.reason, cause.open, _get_noun(cause.consumer), fingerprint=cause.fingerprint)
    if cause.error_type == VANISHED:
        what = f"The worker of {pluralize(cause.open, 'running task')} stopped reporting."
    if cause.replaying and cause.pending:
        what += f" {number(cause.replaying)} of them {'is' if cause.replaying == 1 else 'are'} being replayed."
    if cause.failed_again:
        what += f" {number(cause.failed_again)} failed again after a replay."
    if cause.resolved:
        what += f" Another {number(cause.resolved)} {'has' if cause.resolved == 1 else 'have'} been resolved."
    advice = advice_for(
        cause.reason,
        cause.consumer,
        atomic=atomic,
        external=external,
        fingerprint=cause.fingerprint,
        failures=[{"message": cause.error_message}],
    )
    safe, colour, rest = _safe(advice)
    do = name_fields(f"{advice.do} {STALL_WARNING}" if cause.error_type == VANISHED else advice.do)
    do += f" {MAY_CALL_AGAIN}" if external else ""
    if cause.retries:
        do = "Fix the error of the replayed jobs before their attempts run out, and before you replay more."
    elif not cause.pending:
        do = "Wait for the replay. This page shows its result."
    elif has_probe_worked(cause) and colour == GREEN:
        do = f"Replay the other {number(cause.pending)}."
        rest = f". Their {WRITES_ONCE}"
    elif may_probe and cause.pending > PROBE and colour == GREEN and cause.reason not in SELDOM_REPLAYED:
        do += f" Start with {PROBE} as a probe."
    then = means(cause.reason, cause.open, cause.consumer, atomic=atomic, fingerprint=cause.fingerprint)
    return FailureSummary(what, then, do, safe, colour, rest)


def has_probe_worked(cause: Cause) -> bool:
    """Return whether the replays so far have succeeded, and nothing has failed since."""
    if cause.state is State.still_failing and cause.succeeded_at and cause.died_at:  # that state lasts for minutes
        return cause.succeeded_at > cause.died_at and not (cause.failed_again or cause.replaying)
    return cause.state is State.probe_worked


def _safe(advice: Advice) -> tuple[str, str, str]:
    """Split the replay advice into its label, colour and explanation."""
    text = advice.safe
    if text.startswith("Yes"):
        word, _, condition = text.partition(", ")
        return word, GREEN, f"{', ' if condition else ''}{condition}. Its {WRITES_ONCE}"
    if text == "Look first":
        return text, AMBER, ". If it did take effect, a replay may do it a second time."
    return text, INK, "."


def describe_bulk(operation: BulkAct) -> str:
    """Describe a bulk operation's progress."""
    progress = _describe_counts(operation)
    return f"{progress} Newest error: {operation.retries.error}" if operation.retries else progress


def _describe_counts(operation: BulkAct) -> str:
    if operation.action == "discard":
        done = f"{number(operation.discarded)} of {pluralize(operation.total, 'dead letter')} discarded"
        if operation.waiting and operation.state != "running":
            return f"Stopped: {done}. {_describe_rest(operation)}"
        return f"{done}, {number(operation.waiting)} to go." if operation.waiting else f"{done}."
    retries = operation.retries
    retrying = retries.count if retries else 0
    left = max(0, operation.waiting + operation.replayed - retrying)
    how = f"{number(operation.succeeded + operation.resolved)} succeeded"
    how += f", {number(operation.failed_again)} failed again" if operation.failed_again else ""
    if retries:
        count = f"{'at least ' if retries.is_capped else ''}{number(retrying)}"
        how += f", {count} failed again and {'is' if retrying == 1 else 'are'} retrying"
    how += f", {number(operation.unconfirmed)} sent with no outcome reported" if operation.unconfirmed else ""
    how += f", {number(operation.refused)} handled elsewhere" if operation.refused else ""
    if operation.state == "running" or (operation.state == "done" and operation.replayed):
        rate = f", {operation.rate:g} per second" if operation.rate and operation.total > operation.rate else ""
        seconds = operation.waiting / operation.rate if operation.rate else 0
        wait = operation.describe_wait()
        soon = f", about {format_duration(seconds)}" if seconds > 1 and not wait else ""
        how += f", {number(left)} to go{soon}" if left or not retrying else ""
        return f"Replaying {number(operation.total)}{rate}: {how}. {wait}".rstrip()
    if operation.state == "stopped":
        failures = pluralize(operation.failed_again, "failure")
        return f"Stopped after {failures}: {how}. {_describe_rest(operation)}"
    if operation.state == "cancelled":
        return f"Stopped: {how}. {_describe_rest(operation)}"
    return f"Replayed {number(operation.total)}: {how}."


def _describe_rest(operation: BulkAct) -> str:
    """Say what has become of the dead letters that a stopped operation did not reach."""
    if not operation.handled_since:
        return f"{number(operation.left)} {'is' if operation.left == 1 else 'are'} left."
    return f"Of the rest, {number(operation.handled_since)} handled since, {number(operation.left)} left."


# -- a dead letter -----------------------------------------------------------------------------------------------------


def get_letter_status(
    letter: Details, clock: TimeFormatter, behind: int = 0, cause: Cause | None = None, retry: Retries | None = None
) -> StatusLabel:
    """Describe a dead letter's status. `behind` counts the jobs that it blocks. `retry` is its replay's failure."""
    row = letter.row
    noun = _get_noun(row.consumer)
    if is_withdrawn(row.error_type, letter.lineage):
        return StatusLabel("Withdrawn", INK, rest=_COMPLETED if has_completed(letter.lineage) else _WITHDRAWN)
    if edit := find_edit(letter):
        text = Markup("{} edited it {}: {}").format(edit["actor"], _when(edit["at"], clock), edit["reason"])
        return StatusLabel("Replaced", INK, rest=text)
    if row.status == "discarded":
        text = Markup("By {} {}: {}").format(letter.reviewer, _when(row.resolved_at, clock), letter.discard_reason)
        return StatusLabel("Discarded", INK, rest=text)
    if row.resolved_at is not None:
        if letter.lineage and letter.lineage[-1].get("event") == "superseded":
            return StatusLabel("Closed", INK, rest=f"It was superseded by another dead letter of the same {noun}.")
        if is_tracked(row.consumer):
            if is_confirmed(letter.lineage):
                return StatusLabel("Succeeded", GREEN, rest=_CONFIRMED)
            return StatusLabel("Replayed", INK, rest=_PUBLISHED)
        text = Markup("It completed {}. The dead letter is closed.").format(_when(row.resolved_at, clock))
        return StatusLabel("Succeeded", GREEN, rest=text)
    if letter.fence == "done":
        return StatusLabel(
            "Succeeded", GREEN, rest="Another delivery completed the job. The dead letter is still open."
        )
    if letter.in_inbox and retry:
        return StatusLabel("Retrying", RED, rest=f"The job has failed again and is retrying. Its error: {retry.error}")
    if letter.in_inbox:
        return StatusLabel("Replaying", INK, rest=f"The {noun} is being retried. This page shows its result.")
    if letter.blocks and behind:
        jobs = f"{pluralize(behind, 'job')} of {row.ordering_key or 'its key'} {'has' if behind == 1 else 'have'}"
        return StatusLabel(
            "Blocked", RED, rest=Markup("{} been waiting behind it since {}.").format(jobs, clock.mark(row.updated_at))
        )
    if row.replays:
        what = "Its replay failed" if row.replays == 1 else f"{row.replays} replays have failed, the last one"
        return StatusLabel("Failed again", RED, rest=Markup("{} {}.").format(what, _when(row.updated_at, clock)))
    if row.error_type == VANISHED:
        return StatusLabel("Presumed lost", AMBER, rest="The task may have finished, or may still be running.")
    if row.reason in CHECK_BEFORE_REPLAY:
        return StatusLabel(
            "In doubt", AMBER, rest=f"This {noun} may have taken effect. It is not retried automatically."
        )
    if row.surfaced:
        return StatusLabel("Needs review", AMBER, rest=f"Automatic replay stopped: {row.surfaced}")
    if cause is not None and cause.state is State.still_failing:
        others = cause.open - 1
        also = f"{pluralize(others, f'other {noun}')} failed with the same cause." if others else ""
        return StatusLabel("Still failing", RED, rest=also or Markup("It failed {}.").format(_when(row.died_at, clock)))
    return StatusLabel(
        "Quiet", INK, rest=Markup("It failed {}. It blocks no other jobs.").format(_when(row.died_at, clock))
    )


def find_edit(letter: Details) -> dict[str, Any] | None:
    """Return the audit entry of the edit that has replaced a dead letter with a new job."""
    return next((entry for entry in letter.audit if entry["action"] == Action.edited), None)


def _when(at: datetime | None, clock: TimeFormatter) -> str:
    """Format a time for a sentence: `2 s ago`, `at 03:12`, `on Wed 22:05`, `on 12 Dec`."""
    mark = clock.mark(at)
    if at is None or clock.age(at) < 60:
        return mark
    is_today = clock.local(at).date() == clock.local(clock.now).date()
    return Markup("at {}" if is_today else "on {}").format(mark)


def summarize_letter(letter: Details, *, atomic: bool = True) -> FailureSummary:
    """Summarise one dead letter. Its fence and inbox state take precedence over its reason."""
    row = letter.row
    reason = Reason(letter.row.reason)
    what = f"{letter.advice.said}."
    if row.attempts > 1:
        what = what.replace("Each of its attempts", f"Each of its {row.attempts} attempts")
    if row.resolved_at is not None:
        return FailureSummary(what, _describe_closed(letter, atomic=atomic), "Nothing.", "Nothing to replay", INK, ".")
    if letter.fence == "done":
        then = "It has taken effect, once."
        is_callback = reason is Reason.outcome_unknown and letter.advice.safe.startswith("Yes")
        do = letter.advice.do if is_callback else "Replay it: that only closes the dead letter."
        return FailureSummary(what, then, do, "Yes", GREEN, ". Nothing is sent.")
    if letter.in_inbox:
        return FailureSummary(what, "It is being replayed.", "Wait for the result.", "Already replaying", INK, ".")
    safe, colour, rest = _safe(letter.advice)
    then = means(reason, 1, row.consumer, atomic=atomic, fingerprint=row.fingerprint)
    if letter.blocks:
        then += " The jobs behind it resume when it succeeds or is discarded."
    more = letter.advice.more.replace(get_replay_warning(row.consumer, atomic=atomic), "").strip()
    return FailureSummary(what, then, name_fields(f"{letter.advice.do} {more}".strip()), safe, colour, rest)


def _describe_closed(letter: Details, *, atomic: bool) -> str:
    row = letter.row
    if has_completed(letter.lineage):
        return _COMPLETED
    if is_withdrawn(row.error_type, letter.lineage):
        return _WITHDRAWN
    if find_edit(letter):
        return "A new job with the edited arguments stands in for it."
    if row.status == "discarded":
        return "It will not run."
    if is_confirmed(letter.lineage):
        return _CONFIRMED
    if is_tracked(row.consumer):
        return _PUBLISHED
    return "It took effect exactly once." if atomic else "It succeeded."


def get_external_key(letter: Details) -> str | None:
    """Return the idempotency key of an external call whose outcome is unknown."""
    if letter.row.reason != Reason.outcome_unknown or letter.row.job_id is None or letter.fence == "done":
        return None
    return idempotency_key(letter.row.consumer, letter.row.job_id)


# -- a job -------------------------------------------------------------------------------------------------------------


#: How the heading puts an outcome.
_ENDINGS = {
    "swallowed": "logged an exception and returned",
    "retried": "was to be retried",
    "postponed": "was not ready",
    "requeued": "went back to its queue",
    "ignored": "raised Ignore",
    "revoked": "was revoked",
}


def describe_job(job: JobLife, clock: TimeFormatter, *, atomic: bool = True, is_job: bool = False) -> tuple[str, str]:
    """Return a heading and a sentence about the current state. `is_job` says that the app defines it as a job."""
    letter = job.dead_letter
    warning = get_replay_warning(job.consumer, atomic=atomic)
    if (seen := job.running or job.unfinished) and seen.last_reported_at:
        state = seen.state if isinstance(seen, UnfinishedTask) else "running"
        lead = Markup("It was last reported on {} at {}. That worker may be stalled, or may have died.")
        return f"Last reported as {state}", lead.format(seen.worker, clock.mark(seen.last_reported_at, exact=True))
    if (run := job.running) is not None:
        since = Markup(", and started {}").format(_when(run.started_at, clock)) if run.started_at else ""
        since += f" (attempt {job.unfinished.attempt})" if job.unfinished and job.unfinished.attempt else ""
        doubt = "" if run.is_leased else " That is its worker’s report, which is a few seconds old."
        heading = f"Running for {format_duration(max(0.0, clock.age(run.started_at)))}" if run.started_at else "Running"
        heading = "Running, asked to stop" if run.cancel_requested else heading
        return heading, Markup("It is running on {}{}.{}").format(run.worker, since, doubt)
    if (task := job.unfinished) is not None:
        return _describe_message(job, task.place, (task.attempt or 1) - 1, task.eta, clock)
    if (row := job.waits) and row.get("outbox") and not row["paused"] and row["kind"] in (*TIMED, *STATES["queued"]):
        eta = row["available_at"] + AHEAD_OF_ETA if row["kind"] in TIMED else None
        return _describe_message(job, f"{job.status} in {row['queue']}", row["attempts"], eta, clock)
    if job.skipped:
        return "Skipped", "It arrived while another job of its unique key was running, so it did not run."
    if job.merged:
        return "Merged", f"A newer job of its unique key stands in for it, and {_SURVIVOR[job.state]}."
    if job.completed_at:
        return "Completed", Markup("Its worker reported its success {}.").format(_when(job.completed_at, clock))
    match job.state:
        case HistoryState.withdrawn:
            return (
                "Outcome not recorded",
                "It was seen again, and may since have finished, been retried or been revoked.",
            )
        case HistoryState.done if is_tracked(job.consumer):
            return ("Completed", _CONFIRMED) if job.steps[-1].what == REPLAY_SUCCEEDED else ("Replayed", _PUBLISHED)
        case HistoryState.done if not atomic:
            return "Completed", Markup("It succeeded {}.").format(_when(job.since, clock))
        case HistoryState.done if any(step.what == STARTED for step in job.steps):
            return "Completed", Markup("Started {}.").format(_when(job.since, clock))
        case HistoryState.done:
            return "Completed", Markup("It took effect {}, once.").format(_when(job.since, clock))
        case HistoryState.cancelled:
            return "Cancelled", "Nothing after its last checkpoint will commit. Its worker writes the dead letter."
        case HistoryState.claimed if job.current and not job.current.is_running:
            return "Claim expired", "A worker claimed it, and has not reported an outcome in time."
        case HistoryState.claimed | HistoryState.running:
            return "Running", "A worker has claimed it, and has not reported an outcome."
        case HistoryState.sent:
            return "Queued or running", Markup("It was sent {}.").format(_when(job.since, clock))
        case HistoryState.terminated:
            return "Terminated", Markup("Its worker was told to end it {}. No later run is known.").format(
                _when(job.since, clock)
            )
        case HistoryState.discarded if letter and was_edited(letter.id, job.steps):
            return "Replaced", "Its dead letter was edited, and a new job stands in for it."
        case HistoryState.discarded:
            return "Discarded", "Its dead letter was discarded, so it will not run."
        case HistoryState.dead if letter is not None:
            effect = (
                "" if letter.reason in CHECK_BEFORE_REPLAY or warning else "It has not taken effect in the database. "
            )
            error = f": {letter.error_message}" if letter.error_message else "."
            if letter.error_type == VANISHED:
                return "Dead-lettered", f"Its worker stopped reporting, so it is presumed lost. {STALL_WARNING}"
            return "Dead-lettered", f"{effect}{letter.said}{error}"
        case HistoryState.dead | HistoryState.failed:
            return "Failed", "Its dead letter was pruned or deleted manually."
        case HistoryState.waiting:
            return _waits(job, clock, warning, is_job=is_job)
        case HistoryState.recorded | HistoryState.held | HistoryState.queued:
            return _describe_last_run(job, clock)


def _describe_last_run(job: JobLife, clock: TimeFormatter) -> tuple[str, str]:
    last = job.runs[0]
    took = "" if last.duration is None else f" after {format_seconds(last.duration)}"
    lead = Markup("Attempt {} ended on {}{} {}.").format(
        last.attempt, last.worker, took, _when(last.finished_at, clock)
    )
    if last.outcome in CONTINUED:
        lead += " There is no record of a later attempt, which may be waiting or running."
    return f"{job.task} {_ENDINGS.get(last.outcome, last.outcome)}", lead


def _describe_message(
    job: JobLife, place: str, attempts: int, eta: datetime | None, clock: TimeFormatter
) -> tuple[str, str]:
    """Describe a message that waits. Nothing can be said of what its earlier attempts have done."""
    heading = f"Retrying, attempt {attempts + 1}" if attempts else job.status.capitalize()
    if eta is not None and eta > clock.now:
        heading = Markup("{}, due in {}").format(heading, clock.until(eta))
    lead = f"It is {place}."
    if attempts:
        lead += f" It has had {pluralize(attempts, 'attempt')}."
    if attempts and job.runs and (last := job.runs[0]).error_type:
        lead += f" Attempt {last.attempt} raised {last.error_type}."
    return heading, lead


def _waits(job: JobLife, clock: TimeFormatter, warning: str, *, is_job: bool) -> tuple[str, str]:
    seen = job.waits or {}
    attempts = seen.get("attempts", 0)
    due = seen.get("due_in", 0.0)
    rest = warning if warning and (attempts or is_tracked(job.consumer)) else "It has not taken effect in the database."
    if seen.get("outbox"):
        rest = "No worker has taken its message yet." if is_job else "It is a plain task."
    if attempts:
        rest += f" {pluralize(attempts, 'attempt')} {'has' if attempts == 1 else 'have'} failed"
        rest += f": {seen['error_message']}" if seen.get("error_message") else "."
    match job.current:
        case _ if seen.get("paused"):
            return "Paused", f"{rest} {seen['paused'][:1].upper()}{seen['paused'][1:]}."
        case CurrentState(wait=Wait.lease, lease=lease):
            return "Held", f"{rest} It is waiting for {lease or 'a lock or a limit'}."
        case CurrentState(wait=Wait.sender):
            return "Waiting for its sender", f"{rest} The transaction that sent it is still open."
        case CurrentState(wait=Wait.turn, blocker=None):
            return "Waiting for its turn", f"{rest} Its turn is next."
        case CurrentState(blocker=Blocker("transaction")):
            return "Waiting for its turn", f"{rest} It is held by a transaction that is still open."
        case CurrentState(wait=Wait.turn, blocker=Blocker(_, None)):
            return "Waiting for its turn", f"{rest} It is behind another job of its ordering key."
        case CurrentState(wait=Wait.turn):
            return "Waiting for its turn", f"{rest} It is {seen['waits_for']}."
        case CurrentState(wait=Wait.broker):
            return "Cannot be published", f"{rest} Relay error: {seen['relay_error'] or 'hidden'}"
    at = seen.get("available_at") or clock.now + timedelta(seconds=due)
    when = "due now" if due <= 0 else Markup("in {}").format(clock.until(at))
    if seen.get("kind") == Wait.ready:
        return Markup("Not ready, next check {}").format(when), f"{rest} {seen['error_message'] or ''}".strip()
    return Markup("Waiting for its {} attempt, {}").format("next" if attempts else "first", when), rest
