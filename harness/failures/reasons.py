"""The rules and advice for each dead letter reason, shared by the sweep, CLI, console, alerts and runbook."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from typing import Final

from harness.failures.failure import Reason
from harness.failures.failure_records import PartialFailure


@dataclass(frozen=True, slots=True)
class Advice:
    """Advice for one reason.

    `said` describes one failure, and `many` completes "12 jobs …". `safe` states whether a replay is safe, `do` is the
    first step, and `more` adds detail.
    """

    said: str
    many: str
    safe: str
    do: str
    more: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Rules:
    """Everything that depends on a dead letter's reason. No field has a default, so a new reason must decide each.

    Attributes:
        is_in_doubt: The job may have taken effect, so an operator must check before replaying it.
        is_requested: The job was stopped on purpose. The sweep leaves it alone, unless it is run for this reason.
        is_editable: An edited job cannot duplicate another job or an external call.
        uses_attempt: The job ended with a failed attempt.
        suggests_replay: A replay is the usual remedy.
        allows_bulk_replay: A bulk replay includes the dead letter even if it is not named.
        needs_review: Why `can_replay` must leave the dead letter to an operator, or None if it may decide.
    """

    advice: Advice
    is_in_doubt: bool
    is_requested: bool
    is_editable: bool
    uses_attempt: bool
    suggests_replay: bool
    allows_bulk_replay: bool
    needs_review: str | None


def _build_usual_rules(advice: Advice) -> Rules:
    """Return the rules of a job whose last attempt has certainly failed, and which a replay can complete."""
    return Rules(
        advice=advice,
        is_in_doubt=False,
        is_requested=False,
        is_editable=True,
        uses_attempt=True,
        suggests_replay=True,
        allows_bulk_replay=True,
        needs_review=None,
    )


MAY_CALL_AGAIN = "Check the other service before a replay, which may repeat the call."
#: Follows an idempotency key. Only the handler knows whether the other service was given it.
IF_KEY_WAS_SENT = (
    "Search for this key only if the handler passes job.idempotency_key on. It protects a replay only while the "
    "service remembers it."
)
RULES = {
    Reason.exhausted: _build_usual_rules(
        Advice(
            "Each of its attempts failed",
            "failed on each of their attempts",
            "Yes",
            "Check the service or data named in the error, and replay once it has recovered.",
        )
    ),
    Reason.timed_out: _build_usual_rules(
        Advice(
            "Its last attempt ran into its time limit",
            "ran into their time limit on the last attempt",
            "Yes",
            "Replay if it was a one-off. If it recurs, raise the time limit, deploy, and replay with --current-limits.",
            "Without that option, a replay keeps the limits that it was sent with.",
        )
    ),
    Reason.crashed: _build_usual_rules(
        Advice(
            "Its process died, or its connection to PostgreSQL broke, too often",
            "lost their process, or their connection to PostgreSQL, too often",
            "Yes, one first",
            "Check the workers' memory, then replay one job and watch it.",
            "If the error is a lost connection, raise the timeout that it names. If the job crashes "
            "again, fix it before replaying.",
        )
    ),
    Reason.permanent: _build_usual_rules(
        Advice(
            "It failed permanently",
            "failed permanently",
            "Yes",
            "Fix the code or data named in the error, then replay.",
            "Waiting will not help. Discard it if the job is no longer needed.",
        )
    ),
    Reason.invalid_payload: Rules(
        advice=Advice(
            "Its arguments do not fit the code",
            "have arguments that do not fit the code",
            "Yes, once the code fits",
            "Edit the arguments, or deploy code that accepts them, then replay.",
            "Alternatively, have the producer resend it with a new ID, and discard this one.",
        ),
        is_in_doubt=False,
        is_requested=False,
        is_editable=True,
        uses_attempt=True,
        suggests_replay=False,
        allows_bulk_replay=True,
        needs_review=None,
    ),
    Reason.undecodable: Rules(
        advice=Advice(
            "Its message can't be read",
            "have a message that can't be read",
            "No use: the same bytes",
            "Unless it is a callback, have the producer resend it with a new ID, then discard.",
            "A callback that could not be built has this reason too, and its job has already run. Send only the "
            "remaining steps manually, because resending the job or its chain repeats its work.",
        ),
        is_in_doubt=False,
        is_requested=False,
        is_editable=True,
        uses_attempt=True,
        suggests_replay=False,
        allows_bulk_replay=True,
        needs_review=None,
    ),
    Reason.unknown_task: _build_usual_rules(
        Advice(
            "No worker knows its task",
            "have a task that no worker knows",
            "Yes",
            "Deploy the code that has the task, then replay. If it went to the wrong queue, replay with --to-queue.",
        )
    ),
    Reason.not_ready: Rules(
        advice=Advice(
            "Its precondition was not met in time",
            "timed out waiting for a precondition",
            "Yes",
            "Replay once the precondition is met.",
        ),
        is_in_doubt=False,
        is_requested=False,
        is_editable=True,
        uses_attempt=False,
        suggests_replay=True,
        allows_bulk_replay=True,
        needs_review=None,
    ),
    Reason.outcome_unknown: Rules(
        advice=Advice(
            "Its call to another service may have taken effect",
            "have called another service, which may have taken effect",
            "Look first",
            "Look for the call in the other service, by its time and the job's arguments.",
            "Discard it if the call succeeded. If it did not and is no longer in flight, replay it. If unsure, "
            "leave it open.",
        ),
        is_in_doubt=True,
        is_requested=False,
        is_editable=False,
        uses_attempt=True,
        suggests_replay=False,
        allows_bulk_replay=False,
        needs_review="its call may have taken effect, so it is not repeated automatically (outcome_unknown)",
    ),
    Reason.too_old: Rules(
        advice=Advice(
            "It arrived too late to be deduplicated",
            "arrived too late to be deduplicated",
            "Look first",
            "Check whether it took effect. Discard it if so, and replay it if not.",
        ),
        is_in_doubt=True,
        is_requested=False,
        is_editable=True,
        uses_attempt=False,
        suggests_replay=False,
        allows_bulk_replay=False,
        needs_review="its fence may have been pruned, so it may already have run (too_old)",
    ),
    Reason.conflict: Rules(
        advice=Advice(
            "Its ID was already used with different arguments",
            "reuse an ID with different arguments",
            "Both jobs would take effect",
            "Find the producer that reused the ID.",
            "Either two producers used the same ID, or one resent it with different arguments. This job's ID is the "
            "original ID followed by # and a digest. The original job is unaffected. "
            "A resent job also differs if its model's fields or defaults have changed. In that case, discard it. "
            'If resends may differ, as those of a webhook do, give the job on_conflict="drop".',
        ),
        is_in_doubt=False,
        is_requested=False,
        is_editable=False,
        uses_attempt=True,
        suggests_replay=False,
        allows_bulk_replay=False,
        needs_review="its ID was used with different arguments, so an operator must decide whether to run it",
    ),
    Reason.expired: Rules(
        advice=Advice(
            "It expired while it waited",
            "expired while they waited",
            "Yes, it runs without the limit",
            "Usually discard.",
            'If beat sends the job and its next run does the same work, give it on_expired="drop".',
        ),
        is_in_doubt=False,
        is_requested=False,
        is_editable=True,
        uses_attempt=False,
        suggests_replay=False,
        allows_bulk_replay=True,
        needs_review="its deadline has passed, and a replay would ignore that (expired)",
    ),
    Reason.revoked: Rules(
        advice=Advice(
            "It was revoked or cancelled",
            "were revoked or cancelled",
            "Yes",
            "Discard it, or replay it if the job should run after all.",
        ),
        is_in_doubt=False,
        is_requested=True,
        is_editable=True,
        uses_attempt=True,
        suggests_replay=False,
        allows_bulk_replay=True,
        needs_review=None,
    ),
    Reason.broker: _build_usual_rules(
        Advice(
            "The broker dead-lettered it, or rejected it as a callback",
            "were dead-lettered by the broker, or rejected as callbacks",
            "Yes",
            "Fix the queue or its limits, then replay.",
        )
    ),
    Reason.swallowed: Rules(
        advice=Advice(
            "It logged an error and returned normally",
            "logged an error and returned normally",
            "Only if the task is idempotent",
            "Fix the cause and check what the task has already done, then replay or discard.",
            "A replay needs a confirmation. It sends no callbacks and keeps the stored result.",
        ),
        is_in_doubt=False,
        is_requested=False,
        is_editable=False,
        uses_attempt=True,
        suggests_replay=False,
        allows_bulk_replay=False,
        needs_review="it returned normally, so a replay would repeat its work (swallowed)",
    ),
}

# Views of the rules, for queries and membership tests.
ADVICE = {reason: rules.advice for reason, rules in RULES.items()}
CHECK_BEFORE_REPLAY = tuple(reason for reason in RULES if RULES[reason].is_in_doubt)
REQUESTED = tuple(reason for reason in RULES if RULES[reason].is_requested)
NOT_EDITABLE = tuple(reason for reason in RULES if not RULES[reason].is_editable)
SELDOM_REPLAYED = tuple(reason for reason in RULES if not RULES[reason].suggests_replay)
EXCLUDED_FROM_BULK = tuple(reason for reason in RULES if not RULES[reason].allows_bulk_replay)
WITHOUT_ATTEMPT = tuple(reason for reason in RULES if not RULES[reason].uses_attempt)


def count_attempts(reason: Reason | str | None, stored: int) -> int:
    """Return the attempts that a dead letter has used. Its row has the number of the attempt at which it ended."""
    return max(0, stored - (reason in WITHOUT_ATTEMPT))


#: With the prefix `outside:`, relays publish a replay once and do not wait for a job's outcome.
_OUTSIDE = "outside:"
#: Precedes the task's name in the consumer of a tracked task.
TRACKED = f"{_OUTSIDE}tracked:"
WRITES_ONCE = "database writes happen once. Emails and API calls run again."
REPLAY_WARNING = "Tracked tasks are not rolled back: a replay may repeat their earlier writes and other effects."
NON_ATOMIC_WARNING = "Jobs with atomic=False are not rolled back: a replay repeats any write outside once()."
CHORD_WARNING = "The task has failed its chord. A replay runs the task, but not the chord's body."
STALL_WARNING = "A worker that has stopped reporting may only be stalled, and a replay would then run beside its task."
#: Ends the message of a Django job whose COMMIT has violated a constraint.
CHECKED_AT_COMMIT = (
    "Foreign keys and other deferred constraints are checked at the job's commit, so the handler cannot catch this "
    "error around atomic(). To catch it there, pass atomic=False."
)
#: Error type of a tracked run whose worker stopped renewing its lease.
VANISHED = "WorkerVanished"
#: Marks the failure of a tracked task that has also failed a chord.
FAILED_CHORD: Final = "failed_chord"
#: The key that marks a failure which its tracked task expects.
IS_EXPECTED: Final = "expected"
#: Ends the ID of the dead letter that a failed after-commit callback leaves.
AFTER_COMMIT = "#after-commit"
_CALLBACK_ADVICE = Advice(
    "A callback failed after the job had committed",
    "had a callback fail after they had committed",
    "Yes, it only closes the dead letter",
    "Do the callback's work manually, then replay or discard.",
)
#: Follows the task's name in the fingerprint of a callback that a finished job could not send.
UNSENT = ":unsent:"
UNBUILT_ADVICE = Advice(
    "Its job has finished, but this callback could not be built",
    "are callbacks that could not be built after their jobs had finished",
    "No use: it has no message",
    "Send only the remaining steps manually, then discard. Do not resend the job or its chain: that repeats its work.",
    "Check first that those steps have not run. The dead letter's arguments list them, and name the job as `parent`.",
)
UNBUILT_IMPACT = "The earlier steps have already run. The remaining steps do not run until you send them."
_UNSTARTED_ADVICE = Advice(
    "Its acknowledgement was not confirmed, so another worker may have run it",
    "may or may not have been run by another worker",
    "Look first",
    "Search the workers' logs for its ID. Replay it if it has not run, and otherwise discard it.",
)
UNSTORABLE_ADVICE = Advice(
    "Its ID or task name cannot be stored",
    "have an ID or task name that cannot be stored",
    "No",
    "Set PGCLIENTENCODING=UTF8 everywhere and resend with the original ID, without escapes. Discard this only once the "
    "job has run. If the database itself lacks the character, use another ID or name.",
)
#: Starts the message of a job that was rejected because the client encoding lacks a character of its fence's key.
WAITED_FOR_SEND = (
    "The tasks that this job has sent start only after it commits. To wait for one, send it inside "
    "`with harness.send_immediately():`, or use a chain."
)
UNSTORABLE_KEY = "Do not replay: the ID or task name cannot be stored."


def tracked_consumer(service: str, task: str) -> str:
    """Return the consumer name under which a tracked task's dead letters are stored."""
    return f"{service}/{TRACKED}{task}"


def is_tracked(consumer: str) -> bool:
    """Return whether a consumer name belongs to a tracked task."""
    return consumer.partition("/")[2].startswith(TRACKED)


def is_unbuilt_callback(reason: Reason | str, fingerprint: str) -> bool:
    """Return whether a dead letter or a cause stands for callbacks for which no message could be built."""
    return reason == Reason.undecodable and UNSENT in fingerprint


def get_bulk_exclusions(selected: Reason | None) -> tuple[Reason, ...]:
    """Return the reasons that a bulk replay skips. It includes swallowed errors if its filter selects that reason."""
    return () if selected is Reason.swallowed else EXCLUDED_FROM_BULK


def get_replay_flags(reason: Reason) -> str:
    """Return the options that the advice for a reason adds to the `replay` command, after a space."""
    if reason in CHECK_BEFORE_REPLAY:
        return ' --no-effect --note "EVIDENCE"'
    return {Reason.swallowed: " --rerun-finished", Reason.timed_out: " --current-limits"}.get(reason, "")


def get_replay_warning(consumer: str, *, atomic: bool = True) -> str:
    """Return a warning if a failed run may have committed part of its work, and otherwise an empty string."""
    return REPLAY_WARNING if is_tracked(consumer) else "" if atomic else NON_ATOMIC_WARNING


def advice_for(
    reason: Reason,
    consumer: str,
    *,
    atomic: bool = True,
    external: bool = False,
    job_id: str = "",
    fingerprint: str = "",
    failures: Sequence[PartialFailure] = (),
) -> Advice:
    """Return the advice for a dead letter with these `failures`. `atomic` and `external` describe the job's options."""
    advice = ADVICE[reason]
    warning = get_replay_warning(consumer, atomic=atomic)
    if reason is Reason.outcome_unknown and job_id.endswith(AFTER_COMMIT):
        return _CALLBACK_ADVICE
    if reason is Reason.outcome_unknown and consumer.partition("/")[2].startswith(_OUTSIDE):
        return _UNSTARTED_ADVICE
    if is_unbuilt_callback(reason, fingerprint):
        return UNBUILT_ADVICE
    if reason is Reason.swallowed:
        return replace(advice, more=f"{warning} {advice.more}".strip())
    if is_tracked(consumer):
        said = "Its process or worker died" if reason is Reason.crashed else advice.said
        do = "Fix the cause and check what the task has already done, then replay or discard."
        if reason is Reason.timed_out:
            do += " If you raise its time limit, replay with --current-limits."
        if failures and failures[-1].get("error_type") == VANISHED:
            said = "Its worker stopped reporting"
            warning = f"{warning} {STALL_WARNING}"
        if any(failure.get(FAILED_CHORD) for failure in failures):
            warning = f"{warning} {CHORD_WARNING}"
        return replace(advice, said=said, safe="Only if the task is idempotent", do=do, more=warning)
    if failures and failures[-1].get("message", "").startswith(UNSTORABLE_KEY):
        return UNSTORABLE_ADVICE
    if failures and CHECKED_AT_COMMIT in failures[-1].get("message", ""):
        advice = replace(advice, more=f"{CHECKED_AT_COMMIT} {advice.more}".strip())
    if external:
        safe = "Look first" if advice.safe.startswith("Yes") else advice.safe
        return replace(advice, safe=safe, more=f"{warning} {_warn_of_call(failures)} {advice.more}".strip())
    if warning and advice.safe.startswith("Yes"):
        safe = "Only if the job is idempotent or uses once()"
        return replace(advice, safe=safe, more=f"{warning} {advice.more}".strip())
    return advice


def _warn_of_call(failures: Sequence[PartialFailure]) -> str:
    """Say when a job with external effects first made its call, as far as its first failure shows."""
    if not failures or "at" not in failures[0]:
        return MAY_CALL_AGAIN
    latest = datetime.fromisoformat(failures[0]["at"]).astimezone(UTC)
    # The attempt began after the job was stored. A lost worker's failure is recorded much later.
    earliest = latest - timedelta(seconds=failures[0].get("failed_after", 0))
    since, until = (f"{moment:%Y-%m-%d %H:%M}" for moment in (earliest, latest))
    when = f"at {until}" if since == until else f"between {since} and {until}"
    return f"It was first attempted {when} UTC. {MAY_CALL_AGAIN}"


def happened(reason: Reason, count: int, noun: str = "job", *, fingerprint: str = "") -> str:
    """Describe the failure of `count` jobs or tasks."""
    advice = UNBUILT_ADVICE if is_unbuilt_callback(reason, fingerprint) else ADVICE[reason]
    return f"{advice.said}." if count == 1 else f"{count:,} {noun}s {advice.many}."


def means(reason: Reason, count: int, consumer: str = "", *, atomic: bool = True, fingerprint: str = "") -> str:
    """Describe the impact of `count` dead jobs."""
    if is_unbuilt_callback(reason, fingerprint):
        return UNBUILT_IMPACT
    if warning := get_replay_warning(consumer, atomic=atomic):
        return warning
    if reason in CHECK_BEFORE_REPLAY:
        return f"It is unknown whether {'it' if count == 1 else 'they'} took effect. It does no harm to wait."
    if reason is Reason.conflict:
        return "The original job with this ID is unaffected. This one has not run."
    if count == 1:
        return "It has not taken effect in the database. It is kept, and does not run until it is replayed."
    return "None of them has taken effect in the database. They are kept, and do not run until they are replayed."
