"""Erase a subject's runs from the run history."""

import re
from itertools import batched
from time import sleep

from harness.features.history import recorder
from harness.features.history.queries import RunBatches
from harness.features.history.values import RunFilter
from harness.ops.access.scope import Scope
from harness.ops.erasing.erasure_queries import Subject
from harness.ops.erasing.lineage import Lineage
from harness.schema.tables import PageCursor

#: Batches that one transaction rewrites.
REWRITTEN_AT_ONCE = 50
UNREACHABLE_WORKERS = (
    "A worker that cannot reach PostgreSQL may still hold runs, and will record them later. If there is one, erase "
    "again after it has reconnected."
)


def has_history(scope: Scope) -> bool:
    """Return whether runs are being recorded or are still stored, and this role may erase them."""
    batches = scope.store.get(RunBatches)
    with scope.begin() as session:
        if not batches.is_available(session, "SELECT, UPDATE"):
            return False
        return bool(scope.harness.settings.history) or batches.find_oldest(session, scope.service) is not None


def is_history_denied(scope: Scope) -> bool:
    """Return whether the history is on, but this role may not erase from it."""
    batches = scope.store.get(RunBatches)
    with scope.begin() as session:
        return bool(scope.harness.settings.history) and not batches.is_available(session, "SELECT, UPDATE")


def count_runs(scope: Scope, subject: Subject, lineage: Lineage | None) -> int:
    """Count the recorded runs of the subject and of its traced descendants."""
    batches = scope.store.get(RunBatches)
    with scope.begin() as session:
        count = sum(1 for _ in batches.scan(session, scope.service, _build_filter(subject)))
        if lineage is not None:
            which = lineage.runs
            count += sum(len(which.select(batches.read(session, scope.service, each))) for each in lineage.batches)
    return count


def wait_for_workers(scope: Scope) -> None:
    """Wait until the workers have written the runs that they have buffered."""
    if scope.harness.settings.history:
        sleep(recorder.FLUSH_INTERVAL + 1.0)


def erase_runs(scope: Scope, subject: Subject, lineage: Lineage | None) -> int:
    """Remove the runs of the subject and its descendants, and return their number.

    Descendants go first, so that after an interruption the rest can still be traced.
    """
    erased = 0 if lineage is None else _remove_runs(scope, lineage.batches, lineage.runs)
    which = _build_filter(subject)
    with scope.begin() as session:
        found = list(scope.store.get(RunBatches).find_batches(session, scope.service, which))
    return erased + _remove_runs(scope, found, which)


def _build_filter(subject: Subject) -> RunFilter:
    pattern = None if subject.job_id is None else re.compile(subject.values["pattern"])
    return RunFilter(job_id=subject.job_id, id_pattern=pattern, tenant=subject.tenant)


def _remove_runs(scope: Scope, found: list[PageCursor], which: RunFilter) -> int:
    batches = scope.store.get(RunBatches)
    erased = 0
    for together in batched(found, REWRITTEN_AT_ONCE, strict=False):
        with scope.begin() as session:
            for batch in together:
                erased += batches.remove_runs(session, scope.service, batch, which)
    return erased
