"""The `audit` commands."""

import json
import re
import sys
from collections.abc import Sequence
from textwrap import indent
from typing import Any

import click
lazy from sqlalchemy.exc import DBAPIError

from harness.core.errors import NothingToErase
from harness.failures.failure_records import FailureRecord
from harness.ops.audit.seals import BEGIN
from harness.ops.cli.options import Parsed, actor_option, choice, json_option, limit_option, reveal_option
from harness.ops.cli.output import echo, format_time, pluralize, write_entries, write_json, write_line
from harness.ops.cli.terminal import (
    EXIT_CODES,
    FAILED,
    OK,
    current_admin,
    exit_with,
    fail,
    may_read_payloads,
    rerun_command,
)
from harness.store.audit import Action
lazy from harness.db.errors import INSUFFICIENT_PRIVILEGE, sqlstate
lazy from harness.ops.erasing.erasure import NEEDS_OWNER
lazy from harness.ops.records import to_public_entry


def _parse_head(text: str) -> str:
    if not re.fullmatch("[0-9a-f]{64}", head := text.strip().lower()):
        raise ValueError(
            f"{text!r} is not a chain head, which has 64 hexadecimal digits: see the log, 'audit log: sealed'."
        )
    return head


@click.group("audit", epilog=EXIT_CODES)
def audit() -> None:
    """Read and verify the audit log."""


@audit.command("list", epilog="Exit codes: 0 success, even if nothing matches; 1 error; 2 usage error.")
@click.option("--dead-letter", "letter_id", type=int, metavar="ID", help="Filter by dead letter.")
@click.option("--job-id", help="Filter by job ID.")
@click.option("--actor", help="Filter by actor.")
@click.option("--action", type=choice([*Action]), metavar="ACTION", help=f"Filter by action: {', '.join(Action)}.")
@click.option("--tenant", help="Filter by tenant.")
@limit_option
@click.option("--before", type=int, metavar="ID", help="Show the page of entries older than ID.")
@json_option
def list_(limit: int, before: int | None, as_json: bool, **given: Any) -> None:
    """List audit entries, newest first.

    With --json, pass `next` to --before to get the next page. It is null on the last page.
    """
    rows = current_admin().audit_log.find(limit=limit + 1, before=before, **given)
    more, rows = len(rows) > limit, rows[:limit]
    if as_json:
        listed = [to_public_entry(row, "tenant", "message_sha256") for row in rows]
        write_json({"next": rows[-1]["id"] if more else None, "audit": listed})
        return
    if not rows:
        write_line("no audit entry matches")
        return
    write_entries((">id", "at", "action", ">dead letter", "actor"), map(_entry, rows))
    if more:
        write_line(f"next page: {rerun_command('--before', rows[-1]['id'])}")


def _entry(row: dict[str, Any]) -> tuple[Sequence[str], str]:
    cells = (str(row["id"]), format_time(row["at"]), row["action"], str(row["letter_id"] or ""), row["actor"])
    return cells, _subject(row) + (f": {row['reason']}" if row["reason"] else "")


def _subject(row: dict[str, Any]) -> str:
    """Describe an entry's job, or else its details."""
    if row["job_id"] is not None:
        return f"{row['consumer']} {row['job_id']}"
    facts = {"tenant": row.get("tenant")} | row["details"]
    return ", ".join(f"{name} {value}" for name, value in facts.items() if value not in (None, "")) or row["service"]


@audit.command("show", epilog=EXIT_CODES)
@click.argument("audit_id", type=int, metavar="ID")
@json_option
@reveal_option
@actor_option
def show(audit_id: int, reveal: bool, as_json: bool) -> None:
    """Show one audit entry.

    A `dead_lettered` entry retains the message and failures for harness_audit_messages_ttl. Secrets are masked, and
    the read is audited.
    """
    admin = current_admin()
    row = admin.audit_log.get(audit_id, payload=may_read_payloads(admin, reveal=reveal), reveal=reveal)
    if as_json:
        write_json(row)
        return
    failures: list[FailureRecord] = row.pop("failures", [])
    for name, value in row.items():
        text = value.decode("utf-8", "backslashreplace") if isinstance(value, bytes) else value
        write_line(f"{name:<16}  {format_time(value) if name == 'at' else text}")
    for failure in failures:
        write_line()
        write_line(f"{failure['at']}  attempt {failure.get('attempt', '?')}  {failure.get('worker', '')}")
        echo(indent(f"{failure['error_type']}: {failure['message']}\n{failure['traceback']}".rstrip(), "    "))


@audit.command("erase", epilog=EXIT_CODES)
@click.argument("audit_ids", type=int, nargs=-1, required=True, metavar="ID...")
@click.option("--reason", required=True, help="The reason, for the audit log.")
@actor_option
def erase(audit_ids: tuple[int, ...], reason: str) -> None:
    """Erase the messages retained by audit entries.

    Each ID must be a `dead_lettered` entry; all are erased or none. The entries remain and the erasure is recorded, so
    the `verify` command still passes. Requires the role that owns the tables. An existing dead letter keeps its own
    copy until it is closed and pruned.
    """
    if not reason.strip():
        raise click.UsageError("--reason is empty. Give a reason for the audit log.")
    try:
        current_admin().audit_log.erase(audit_ids, reason)
    except NothingToErase as error:
        fail(f"{error} Nothing was erased.")
    except DBAPIError as error:
        if sqlstate(error) != INSUFFICIENT_PRIVILEGE:
            raise
        fail(NEEDS_OWNER)
    write_line(f"erased {pluralize(len(set(audit_ids)), 'message')}")


@audit.command("verify", epilog="Exit codes: 0 the log matches its seals; 1 mismatch or error; 2 usage error.")
@click.option(
    "--head",
    "heads",
    type=Parsed("hash", _parse_head),
    multiple=True,
    help="A chain head that you saved or found in a worker's log. Verification fails if the chain lacks it.",
)
@json_option
def verify(heads: tuple[str, ...], as_json: bool) -> None:
    """Check the audit log against its seals.

    Covers every service in the schema. A role that can write the tables can also rewrite the seals, which only --head
    detects. Entries from the last minute may not be sealed yet.
    """
    found = current_admin(import_tasks=False).audit_log.verify(heads, _progress)
    if as_json:
        write_json(vars(found))
    else:
        for difference in found.named:
            write_line(difference)
        if found.differences > len(found.named):
            write_line(f"… and {found.differences - len(found.named)} more")
        result = f"{pluralize(found.differences, 'difference')} found" if found.differences else "no differences"
        erased = f", {pluralize(found.erased, 'message')} erased" if found.erased else ""
        write_line(f"{result}: {pluralize(found.sealed, 'sealed row')}, {found.waiting} not sealed yet{erased}")
        write_line(f"head {found.head or 'none: nothing is sealed'}")
    exit_with(FAILED if found.differences else OK)


def _progress(rows: int) -> None:
    """Show progress on a terminal only."""
    if sys.stderr.isatty():
        click.echo(f"{rows} rows read\r", nl=False, err=True)


@audit.command("export", epilog=EXIT_CODES)
@click.option("--after", type=int, default=BEGIN, metavar="ID", help="Start after this entry.")
@click.option("--messages", is_flag=True, help="Include the messages and failures of dead letters.")
@actor_option
def export(after: int, messages: bool) -> None:
    """Export the audit log as JSON lines, oldest first.

    Each line has the `row`, its seal `hash` (null if unsealed) and the `previous` seal. Rows of other services are
    replaced by a `digest`. With --messages, `message` holds the exact retained content in base64, which is audited as a
    reveal.
    """
    for line in current_admin(import_tasks=False).audit_log.export(after, messages=messages):
        click.echo(json.dumps(line))


@audit.command("seal", epilog=EXIT_CODES)
@json_option
def seal(as_json: bool) -> None:
    """Seal new audit entries now.

    This also runs every harness_seal_every seconds.
    """
    count = current_admin(import_tasks=False).audit_log.seal()
    if as_json:
        write_json({"sealed": count})
    else:
        write_line(f"sealed {pluralize(count, 'row')}")
