"""Follow a bulk replay from the terminal."""

import sys
import time
from contextlib import suppress
from dataclasses import asdict

import click

from harness.ops.admin import Admin
from harness.ops.cli.output import one_line, pluralize, write_json, write_line
from harness.ops.cli.terminal import OK, PARTIAL
from harness.ops.letters.bulk import Ended
from harness.ops.letters.bulk_operations import stamp
from harness.ops.letters.bulk_queries import ActState, BulkAct, BulkRequest
from harness.store.dead_letter_search import Filter

#: Seconds between two steps of an operation.
STEP_EVERY = 0.2


def show_progress(done: int, total: int, more: str = "") -> None:
    """Rewrite a progress line on stderr, if that is a terminal."""
    if sys.stderr.isatty():
        filled = 30 * done // total
        click.echo(f"\r[{'#' * filled:<30}] {done}/{total} {more}\x1b[K", nl=done == total, err=True)


def _clear_progress() -> None:
    if sys.stderr.isatty():
        click.echo("\r\x1b[K", nl=False, err=True)


def replay_paced(
    admin: Admin,
    ids: list[int],
    seen: dict[int, int],
    wanted: BulkRequest,
    as_json: bool,
    *,
    rerun_finished: bool,
    no_effect: bool,
) -> int:
    """Replay as a bulk operation until it is done or stopped, report it, and return the exit code."""
    act_id = admin.bulk.start(
        wanted,
        Filter(ids=tuple(ids)),
        expect=len(ids),
        seen_stamp=stamp(seen.items()) if seen else None,
        rerun_finished=rerun_finished,
        no_effect=no_effect,
    )
    reported = set[str]()
    try:
        while (operation := admin.bulk.advance(act_id)).state is ActState.running:
            wait = operation.describe_wait()
            if wait and (kind := wait.partition(",")[0]) not in reported:  # its numbers follow the comma
                reported.add(kind)
                _clear_progress()
                click.echo(f"{wait} Ctrl-C leaves the other {operation.waiting} open.", err=True)
            show_progress(operation.total - operation.waiting, operation.total, _describe_outcomes(operation))
            time.sleep(STEP_EVERY)
    except KeyboardInterrupt:
        with suppress(Ended):
            admin.bulk.stop(act_id)
        [operation] = admin.bulk.find(act_id)
    _clear_progress()
    if as_json:
        write_json({"matched": len(ids), "dry_run": False, "bulk": asdict(operation)})
    else:
        sent = pluralize(operation.total - operation.waiting - operation.refused, "dead letter")
        write_line(f"{sent} replayed: {_describe_outcomes(operation)}")
        if operation.retries:
            write_line(one_line(operation.retries.describe(), 400))
        if operation.refused:
            write_line(f"{pluralize(operation.refused, 'dead letter')} refused, unchanged")
        if operation.waiting:
            why = "too many failed again" if operation.state is ActState.stopped else "it was interrupted"
            write_line(f"stopped, because {why}: {operation.left} left open")
    return OK if operation.state is ActState.done and not operation.refused else PARTIAL


def _describe_outcomes(operation: BulkAct) -> str:
    known = f"{operation.succeeded + operation.resolved} succeeded, {operation.failed_again} failed again"
    retrying = operation.retries.count if operation.retries else 0
    known += f", {retrying} retrying" if retrying else ""
    return f"{known}, {max(0, operation.replayed - retrying) + operation.unconfirmed} with no outcome yet"
