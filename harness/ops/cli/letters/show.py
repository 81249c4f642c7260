"""Format a dead letter, a cause or a waiting job as text or JSON."""

import base64
import hashlib
import textwrap
from collections.abc import Iterable, Sequence
from dataclasses import asdict
from datetime import UTC, datetime
from typing import Any

from harness.core.durations import format_duration
from harness.core.ids import idempotency_key
from harness.core.quoting import dump_json, quote
from harness.core.text import short_type
from harness.failures.failure import Reason
from harness.failures.failure_records import FailureRecord
from harness.failures.frames import application_frames
from harness.failures.reasons import (
    AFTER_COMMIT,
    IF_KEY_WAS_SENT,
    SELDOM_REPLAYED,
    UNBUILT_ADVICE,
    UNSTORABLE_ADVICE,
    UNSTORABLE_KEY,
    count_attempts,
    get_replay_flags,
)
from harness.ops.cli.output import INDENT, echo, format_time, job_command, one_line, pluralize, width, write_line
from harness.ops.cli.terminal import current_harness, is_unimportable
from harness.outcomes.state import Wait
lazy from harness.arguments.masks import find_masks
lazy from harness.arguments.message import Message, jsonable
lazy from harness.arguments.reprs import display_view
lazy from harness.ops.letters.cause_queries import Cause
lazy from harness.ops.letters.messages import MessageSummary
lazy from harness.ops.letters.reading import advise_on
lazy from harness.store.dead_letters import DeadLetter, is_withdrawn
lazy from harness.store.fence import FenceState
lazy from harness.store.inbox import InboxRow

#: Longer bodies are truncated.
MAX_BODY_LENGTH = 20_000


def build_advice(dead_letter: DeadLetter, fence: str | None, waits: bool) -> list[str]:
    """Return advice and suggested commands for an open dead letter."""
    if dead_letter.resolved_at is not None:
        return []
    flags = "" if fence == FenceState.DONE else get_replay_flags(dead_letter.reason)
    replay = command(f"replay {dead_letter.id}{flags}")
    discard = command(f'discard {dead_letter.id} --note "REASON"')
    advice = advise_on(current_harness(), dead_letter)
    if dead_letter.reason is Reason.outcome_unknown and dead_letter.job_id.endswith(AFTER_COMMIT):
        return [f"{advice.do} A replay only closes the dead letter.", replay, discard]
    if fence == FenceState.DONE:
        return ["It has already succeeded. A replay only closes the dead letter, and sends nothing.", replay]
    if waits:
        return ["It is being replayed.", INDENT + job_command(dead_letter.job_id)]
    if advice is UNBUILT_ADVICE:
        return [*textwrap.wrap(f"{advice.do} {advice.more}", 100), discard]
    if dead_letter.has_no_message:
        return ["It could not be serialised, so there is nothing to replay. Send it manually, then discard.", discard]
    if advice is UNSTORABLE_ADVICE:
        return [*textwrap.wrap(advice.do, 100), discard]
    is_in_doubt = advice.safe.startswith("Yes") and is_unimportable(dead_letter.task)
    safe = "Unknown, because the job's options cannot be imported here" if is_in_doubt else advice.safe
    lines = [f"{advice.do} Is a replay safe? {safe}"]
    if dead_letter.reason is Reason.outcome_unknown and current_harness().may_read_key(dead_letter.task):
        lines += [f"Its idempotency key: {idempotency_key(dead_letter.consumer, dead_letter.job_id)}"]
        lines += textwrap.wrap(IF_KEY_WAS_SENT, 100)
    one_off = [command(f"replay {dead_letter.id}")] if dead_letter.reason is Reason.timed_out else []
    return [*lines, *textwrap.wrap(advice.more, 100), replay, *one_off, discard]


def command(words: str) -> str:
    """Return an indented `dead-letters` command."""
    return f"{INDENT}celery -A yourapp harness dead-letters {words}"


# -- as JSON ----------------------------------------------------------------------------------------------------------


def dead_letter_json(dead_letter: DeadLetter, *, brief: bool = False) -> dict[str, Any]:
    """Return all fields, or with `brief` only the short ones."""
    left_out = {"id", "payload", "discard_reason", "message"}
    if brief:
        left_out |= {"digest", "failures", "lineage", "traceback"}
    shown = {
        "dead_letter_id": dead_letter.id,
        **{name: getattr(dead_letter, name) for name in DeadLetter.__dataclass_fields__ if name not in left_out},
        "attempts": count_attempts(dead_letter.reason, dead_letter.attempts),
        "discard_note": dead_letter.discard_reason,
        "queue": dead_letter.message.queue,
    }
    if brief:
        return shown
    return shown | {"arguments": dead_letter.payload, "message": _message_json(dead_letter.message)}


def audit_json(trail: Iterable[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return a dead letter's audit entries."""
    names = {"at": "at", "action": "action", "actor": "actor", "note": "reason", "details": "details"}
    return [{name: row[column] for name, column in names.items()} for row in trail]


def waiting_json(row: InboxRow, listed: dict[str, Any]) -> dict[str, Any]:
    """Extend a waiting job's list entry, `listed`, with its failures and message."""
    names = ("generation", "sequence", "priority", "correlation_id", "failures")
    more = {name: getattr(row, name) for name in names}
    arguments = display_view(row.message)
    more |= {"arguments": arguments, "masked_arguments": find_masks(arguments)}
    return listed | more | {"message": _message_json(row.message)}


def _message_json(message: Message) -> dict[str, Any]:
    return {
        "queue": message.queue,
        "content_type": message.content_type,
        "content_encoding": message.content_encoding,
        "headers": jsonable(message.headers),
        "properties": jsonable(message.properties),
        "body_base64": base64.b64encode(message.body).decode("ascii"),
        "body_text": _text(message.body),
    }


def _text(body: bytes) -> str | None:
    """Decode the body, or return None if it is binary."""
    try:
        return body.decode("utf-8")
    except UnicodeDecodeError:
        return None


# -- as text ----------------------------------------------------------------------------------------------------------


def write_dead_letter(
    dead_letter: DeadLetter,
    trail: Iterable[dict[str, Any]],
    fence: str | None,
    waits: bool,
    *,
    full: bool,
    blocks: bool,
) -> None:
    """Print the error, its location, arguments, attempts and advice. `full` adds the message and history."""
    closed = dead_letter.resolved_at is not None and dead_letter.status == "replayed"
    how = (
        "withdrawn" if is_withdrawn(dead_letter.error_type, dead_letter.lineage) else f"{dead_letter.status} (resolved)"
    )
    said = advise_on(current_harness(), dead_letter).said
    _write_facts(
        f"dead letter {dead_letter.id}: {dead_letter.task} {dead_letter.job_id}",
        ("reason", f"{dead_letter.reason}: {said}"),
        ("error", one_line(f"{dead_letter.error_type}: {dead_letter.error_message}", 200)),
        ("status", how if closed else dead_letter.status),
        ("needs review", dead_letter.surfaced),
        ("replays", dead_letter.replays),
        ("tenant", dead_letter.tenant),
        ("ordering key", _key(dead_letter)),
        (
            "blocks",
            blocks and "its ordering key: the other jobs wait until a replay succeeds, or until it is discarded",
        ),
        ("discarded", dead_letter.discard_reason),
    )
    if full:
        _write_more(dead_letter, fence, waits)
    elif place := application_frames(dead_letter.traceback):
        echo("\nwhere")
        _write_value(place)
    _write_job(dead_letter.payload, dead_letter.failures, full=full)
    if full:
        if dead_letter.payload is not None:
            _write_message(dead_letter.message)
        _write_history(dead_letter.lineage, trail)
    if lines := build_advice(dead_letter, fence, waits):
        echo("\nwhat to do")
        for each in lines:
            write_line(f"  {each}")


def _write_more(dead_letter: DeadLetter, fence: str | None, waits: bool) -> None:
    state = (fence or "missing") + (", waits in the inbox" if waits else "")
    attempts = count_attempts(dead_letter.reason, dead_letter.attempts)
    _write_facts(
        "",
        ("attempts", f"{attempts} ({pluralize(dead_letter.deliveries, 'delivery')} since the last outcome)"),
        ("fingerprint", dead_letter.fingerprint),
        ("correlation id", dead_letter.correlation_id),
        ("consumer", dead_letter.consumer),
        ("priority", dead_letter.priority),
        ("created", format_time(dead_letter.created_at)),
        ("updated", format_time(dead_letter.updated_at)),
        ("reviewed", dead_letter.reviewer and f"{format_time(dead_letter.reviewed_at)} by {dead_letter.reviewer}"),
        ("resolved", format_time(dead_letter.resolved_at)),
        ("fence", state),
    )


def _write_history(lineage: Sequence[dict[str, Any]], trail: Iterable[dict[str, Any]]) -> None:
    if lineage:
        echo("\nlineage")
        for event in lineage:
            more = " ".join(f"{key}={value}" for key, value in event.items() if key not in ("at", "event"))
            write_line(f"  {event.get('at', '')}  {event.get('event', '')}  {more}")
    echo("\naudit trail")
    for row in trail:
        why = f": {row['reason']}" if row["reason"] else ""
        write_line(f"  {format_time(row['at'])}  {row['action']} by {row['actor']}{why}")


def write_waiting(row: InboxRow, listed: dict[str, Any], due: str) -> None:
    """Print a waiting job in full. `listed` is its list entry."""
    _write_facts(
        f"job {row.job_id}: {row.task}",
        ("due", f"{due} ({format_time(row.available_at)})"),
        ("waits", listed["waits_for"]),
        ("relay error", listed["kind"] == Wait.broker and one_line(listed["relay_error"], 300)),
        ("attempts", f"{row.attempts} failed ({pluralize(row.deliveries, 'delivery')} since the last outcome)"),
        ("dispatches", row.dispatches and f"{row.dispatches} since the last outcome"),
        ("queue", row.message.queue),
        ("consumer", row.consumer),
        ("correlation id", row.correlation_id),
        ("tenant", row.tenant),
        ("ordering key", _key(row)),
        ("priority", row.priority),
        ("replay of", row.letter_id and f"dead letter {row.letter_id}: {command(f'show {row.letter_id}').strip()}"),
        ("created", f"{format_time(row.created_at)}, {format_duration(listed['age'])} ago"),
    )
    _write_job(display_view(row.message), row.failures, full=True)
    _write_message(row.message)


def _key(job: DeadLetter | InboxRow) -> str | None:
    return job.ordering_key if job.sequence is None else f"{job.ordering_key} (sequence {job.sequence})"


def _write_facts(title: str, *facts: tuple[str, Any]) -> None:
    if title:
        write_line(title)
    for name, value in facts:
        if value:
            write_line(f"  {name:<14} {value}")


def _write_job(arguments: Any, failures: Sequence[FailureRecord], *, full: bool) -> None:
    """Print arguments and failures, with tracebacks if `full`."""
    if arguments is not None:
        echo("\narguments")
        _write_value(_without_empty(arguments))
    echo("\n" + pluralize(len(failures), "failure"))
    for failure in failures:
        who = f"  worker {failure['worker']}" if failure.get("worker") else ""
        repeats = f"  {failure['times']} times since {failure['first_at']}" if failure.get("times") else ""
        write_line(
            f"  {failure.get('at', '')}  attempt {failure.get('attempt', '?')}  {failure.get('kind', '')}{repeats}{who}"
        )
        _write_value(
            one_line(f"{failure.get('error_type', '')}: {failure.get('message', '')}", 10_000 if full else 200)
        )
        if failure.get("traceback") and full:
            _write_value(failure["traceback"])


def _without_empty(arguments: Any) -> Any:
    """Omit an empty `args` or `kwargs`."""
    if isinstance(arguments, dict) and arguments.keys() == {"args", "kwargs"}:
        return {name: value for name, value in arguments.items() if value} or arguments
    return arguments


def _write_message(message: Message) -> None:
    write_line()
    write_line(f"message ({message.content_type}, {message.content_encoding}) of the queue {message.queue}")
    write_line("  headers")
    _write_value(message.headers)
    write_line("  properties")
    _write_value(message.properties)
    write_line(f"  body: {pluralize(len(message.body), 'byte')}, sha256 {hashlib.sha256(message.body).hexdigest()}")
    body = _text(message.body)
    shown = repr(message.body[:MAX_BODY_LENGTH]) if body is None else body[:MAX_BODY_LENGTH]
    _write_value(shown + ("…  (--json has all of it)" if len(body or message.body) > MAX_BODY_LENGTH else ""))


def _write_value(value: Any) -> None:
    text = value if isinstance(value, str) else dump_json(jsonable(value), indent=2)
    echo(textwrap.indent(text.rstrip("\n"), "    ", lambda _: True))


# -- a cause -----------------------------------------------------------------------------------------------------------


def cause_json(cause: Cause, messages: MessageSummary) -> dict[str, Any]:
    """Return a cause with the keys of the command's JSON."""
    values = asdict(cause)
    named = {"count": cause.pending, "first": values.pop("first_at"), "last": values.pop("died_at")}
    return named | {"message": values.pop("error_message"), "messages": asdict(messages)} | values


def describe_cause(cause: Cause, messages: MessageSummary, tenant: str | None) -> tuple[Sequence[str], Sequence[str]]:
    """Return a cause's row, and the lines below it."""
    since = format_duration((datetime.now(UTC) - cause.first_at).total_seconds()) if cause.first_at else ""
    lines = [_fit(f"{short_type(cause.error_type)}: {cause.error_message}")]
    if messages.is_mixed:
        lines += _list_messages(messages)
    if cause.retries:
        lines.append(one_line(cause.retries.describe(), 400))
    if cause.pending:
        lines.append(_suggest(cause, tenant))
    return (str(cause.pending), since, cause.reason, cause.task), lines


def _list_messages(messages: MessageSummary) -> list[str]:
    sample = f", in a sample of {pluralize(messages.counted, 'dead letter')}" if messages.is_sample else ""
    counts = [(each.count, each.message) for each in messages.common]
    counts += [(messages.others, "other messages")] if messages.others else []
    rows = [f"{count:>5}  {_fit(message, 7)}" for count, message in counts]
    return [f"most common messages{sample}; to select one, add --error and a part of it:", *rows]


def _suggest(cause: Cause, tenant: str | None) -> str:
    if cause.reason in SELDOM_REPLAYED or cause.error_message.startswith(UNSTORABLE_KEY):  # these need a review
        return command(f"show {cause.newest}").strip()
    which = f"--task {quote(cause.task)} --reason {cause.reason} --fingerprint {quote(cause.fingerprint)}"
    which += "" if tenant is None else f" --tenant {quote(tenant)}"
    return command(f"replay {which}{get_replay_flags(cause.reason)} --expect {cause.pending}").strip()


def _fit(text: str, taken: int = 0) -> str:
    return one_line(text, width() - len(INDENT) - taken)
