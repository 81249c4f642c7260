"""Read the run history on behalf of one identity, with the same scoping and auditing as dead letters."""

import json
import math
import re
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from functools import partial
from itertools import islice
from typing import Annotated, Any

from pydantic import Field
from sqlalchemy.orm import Session

from harness.arguments.masks import find_masks
from harness.arguments.message import Message, job_key
from harness.arguments.redaction import MASK
from harness.core.errors import TablesUnusable
from harness.core.task_names import matches
from harness.features.history.describe import Describer
from harness.features.history.identifiers import Identifiers
from harness.features.history.queries import CHUNK, Found, PrefixTooCostly, RunBatches
from harness.features.history.search import Search, SearchRejected, Term
from harness.features.history.values import INDEXED_PREFIX, MAX_NESTED, RunFilter, has_placeholder, may_be_prefix
from harness.jobs.masking import get_signature
from harness.ops.access.identity import HIGHEST, Permission
from harness.ops.access.scope import Collaborator, Scope
from harness.ops.errors import QueryTimeout
from harness.runtime import Runtime
from harness.schema.capabilities import GRANT_ADVICE
from harness.schema.tables import PageCursor
from harness.settings import Settings

#: Maximum number of runs that are read for one ID, and for its tree.
MAX_RUNS = 200
_UPPER_CASE_UUID = re.compile(r"(?=.*[A-F])[0-9A-Fa-f]{4}[0-9A-Fa-f-]{0,32}")
#: What the absence of a record does and does not mean.
NO_RECORD = (
    "A run is recorded a few seconds after it has finished, if it belongs to a job or a tracked task. It may have "
    "run without leaving a record: its worker may have been killed, or the record dropped, pruned or erased."
)
MAY_HAVE_RUN = "A task may have run without leaving a record."
OLDER_RUNS = "A run that release 0.5.0 recorded is found only by its ID, a whole argument or the whole task name."
SEARCH_SYNTAX = (
    "The search matches an ID or its start, a task's name, a whole value, or name=value. Every term must match. It "
    f"sees the first {MAX_NESTED} values inside a run's lists and dictionaries, and no masked value. A number with "
    f"fewer than {INDEXED_PREFIX} digits is not taken for the start of an ID. {OLDER_RUNS}"
)
HISTORY_OFF = (
    'Runs are not being recorded. To record them, pass history="ids" to Harness() and restart the workers. With '
    "history=True, free text in arguments is recorded too."
)
#: Why a value is missing from a record, and cannot be found.
ONLY_IDENTIFIERS = (
    "A value that is shown as its type, such as <str>, was not recorded, because it is not an identifier. To record it "
    "in later runs, add its name to harness_history_identifiers or its task to harness_history_arguments."
)
NO_ARGUMENTS = (
    "The arguments were not recorded. Either harness_history_no_arguments selects the task, its sender hid them, or "
    "its serializer may encrypt them and harness_history_arguments does not name the task."
)
_NOT_SEARCHABLE = (
    "Of some tasks, the history keeps only identifiers or no arguments, so other values cannot be found. See "
    "harness_history_arguments, harness_history_identifiers and harness_history_no_arguments."
)


@dataclass(frozen=True, slots=True)
class RunRecord:
    """A finished run of a job or a tracked task. `wait` and `duration` are in seconds.

    The IDs, `arguments`, `result` and `error` are null without `view_payload`. Secrets in them are masked. `started_at`
    is null if the task was never called or its worker vanished, and `result` unless `harness_history_results` names the
    task. `error_type` is the class of the exception that ended the attempt, and `error` is its message if
    `harness_history_arguments` selects the task.
    """

    job_id: str | None
    task: str
    attempt: int
    outcome: str
    queue: str
    worker: str
    tenant: str | None
    started_at: datetime | None
    finished_at: datetime
    wait: float | None
    duration: float | None
    parent_id: str | None
    root_id: str | None
    arguments: dict[str, Any] | None
    result: Any
    cursor: Annotated[PageCursor, Field(exclude=True)]
    error_type: str | None = None
    error: str | None = None
    masked_arguments: Sequence[str] = ()
    links: Annotated[Sequence[str], Field(exclude=True)] = ()
    steps: Annotated[Sequence[Sequence[str]], Field(exclude=True)] = ()


@dataclass(frozen=True, slots=True)
class Coverage:
    """Since when runs are recorded, and how many the workers had to drop, most recently before `dropped_at`."""

    oldest: datetime | None = None
    dropped: int = 0
    dropped_at: datetime | None = None


class RunReader(Collaborator):
    """Query the run history."""

    @property
    def _batches(self) -> RunBatches:
        return self.store.get(RunBatches)

    def is_on(self) -> bool:
        """Return whether the app records runs, and this role can read them."""
        if not self.harness.settings.history:
            return False
        with self.scope.begin() as session:
            return self._batches.is_available(session)

    def find(
        self, which: RunFilter, *, limit: int = 50, before: PageCursor | None = None, payload: bool = True
    ) -> list[RunRecord]:
        """Return matching runs, newest first. `before` is the previous page's last `cursor`.

        The filter's `words` also match as an ID prefix, and a `task` that no task is called exactly matches as the end
        of a name. With `payload`, the records include arguments, results and errors, and the read is audited.

        Raises:
            Forbidden: Searching by content requires `view_payload`.
            SearchRejected: Nothing matches the words, and they ask for more than the search can do.
            TablesUnusable: The history is on, but its table is missing or this role may not read it.
        """
        search = partial(self._find_with_prefix, limit=limit, before=before, payload=payload)
        if which.task is not None and not self._is_whole_name(which.task):
            which = replace(which, task=None, short_task=which.task)
        lowered = replace(which, words=_lower(which.words), job_id=_lower(which.job_id), root_id=_lower(which.root_id))
        if lowered != which:
            return search(which) or search(lowered)
        if found := search(which):
            return found
        if which.search and which.search.problem and before is None:
            raise SearchRejected(which.search.problem)
        return []

    def _is_whole_name(self, task: str) -> bool:
        if task in self.harness.app.tasks:
            return True
        return bool(self._find(RunFilter(task=task), limit=1, before=None, payload=False))

    def _find_with_prefix(
        self, which: RunFilter, *, limit: int, before: PageCursor | None, payload: bool
    ) -> list[RunRecord]:
        search = partial(self._find, limit=limit, before=before, payload=payload)
        if which.words is None or not may_be_prefix(which.words):
            return search(which)
        by_prefix = replace(which, id_prefix=which.words)
        if len(which.words) < INDEXED_PREFIX:  # chance prefixes would bury the runs with a short argument
            return search(which) or search(by_prefix)
        try:
            return search(by_prefix)
        except PrefixTooCostly:
            if found := search(which):
                return found
            raise

    def _find(self, which: RunFilter, *, limit: int, before: PageCursor | None, payload: bool) -> list[RunRecord]:
        is_by_content = bool(which.arguments or which.words or which.root_id or which.related)
        scope = self.scope.narrowed(Permission.view, *[Permission.view_payload] * is_by_content)
        job_id, root_id = (each and job_key(each, b"") for each in (which.job_id, which.root_id))
        which = replace(which, job_id=job_id, root_id=root_id, tenants=scope.tenants)
        deadline = time.monotonic() + (scope.timeout or math.inf)
        with scope.begin() as session:
            if not self._is_readable(session):
                return []
            matches = self._batches.scan(session, self.service, which, before, deadline)
            try:
                found = scope.scan(
                    session,
                    lambda _, size: list(islice(matches, size)),
                    lambda session, rows: _keep_cleared(scope, session, rows),
                    limit,
                )
            except TimeoutError:
                raise QueryTimeout(f"The search did not finish within {scope.timeout} s. Narrow the filter.") from None
            if payload:
                self.scope.audit_list(session, "job_ids", dict.fromkeys((run.tenant, run.job_id) for _, run in found))
        return [self._to_record(each, payload=payload) for each in found]

    def find_attempts(self, job_id: str, *, payload: bool = True, since: datetime | None = None) -> list[RunRecord]:
        """Return the runs of one ID, the last to start first. A quick retry can finish before the run that sent it."""
        found = self.find(RunFilter(job_id=job_id, since=since), limit=MAX_RUNS, payload=payload)
        return sorted(found, key=lambda run: run.started_at or run.finished_at, reverse=True)

    def find_batches(self, words: str) -> tuple[PageCursor, ...] | None:
        """Return the batches that may hold a match for `words`, or a run related to that ID. None if there are many."""
        with self.scope.narrowed(Permission.view, Permission.view_payload).begin() as session:
            found = tuple(islice(self._batches.find_batches(session, self.service, RunFilter(words=words)), CHUNK))
        return found if len(found) < CHUNK else None

    def get_coverage(self) -> Coverage:
        """Describe the history as a whole. Empty unless the identity sees every run."""
        self.scope.require(Permission.view)
        if not self.scope.sees_everything:
            return Coverage()
        with self.scope.begin() as session:
            if not self._is_readable(session):
                return Coverage()
            oldest = self._batches.find_oldest(session, self.service)
            return Coverage(oldest, *self._batches.count_dropped(session, self.service))

    def _is_readable(self, session: Session) -> bool:
        is_available = self._batches.is_available(session)
        if not is_available and self.harness.settings.history:
            raise TablesUnusable(
                "The history's table is missing, or this database role may not read it. Run `celery -A yourapp "
                f"harness migrate`. {GRANT_ADVICE}"
            )
        return is_available

    def _to_record(self, found: Found, *, payload: bool) -> RunRecord:
        run = found.run
        is_readable = self.scope.may(Permission.view_payload, run.tenant)
        return RunRecord(
            job_id=run.job_id if is_readable else None,
            task=run.task,
            attempt=run.attempt,
            outcome=run.outcome,
            queue=run.queue,
            worker=run.worker,
            tenant=run.tenant,
            started_at=None if run.duration is None else run.finished_at - timedelta(seconds=run.duration),
            finished_at=run.finished_at,
            wait=run.wait,
            duration=run.duration,
            parent_id=run.parent_id if is_readable else None,
            root_id=(run.root_id or run.job_id) if is_readable else None,
            arguments=run.arguments if is_readable and payload else None,
            result=run.result if is_readable and payload else None,
            cursor=found.cursor,
            error_type=run.error_type,
            error=run.error if is_readable and payload else None,
            masked_arguments=find_masks(run.arguments) if is_readable and payload else (),
            links=run.links if is_readable else (),
            steps=run.steps if is_readable else (),
        )


def explain_unrecorded(settings: Settings) -> str:
    """Return why a search by value may miss a recorded run, or an empty string if every argument is recorded."""
    is_partial = settings.history_no_arguments or settings.full_history_tasks != ("*",)
    return _NOT_SEARCHABLE if settings.history and is_partial else ""


def explain_arguments(arguments: dict[str, Any] | None) -> str:
    """Return why values are missing from a record that was read with its payload, or an empty string."""
    if arguments is None:
        return NO_ARGUMENTS
    return ONLY_IDENTIFIERS if has_placeholder(arguments) else ""


def _lower(text: str | None) -> str | None:
    """Return a UUID, or its start, in lower case, and any other text as it is."""
    return text.lower() if text and _UPPER_CASE_UUID.fullmatch(text) else text


def _keep_cleared(scope: Scope, session: Session, found: list[Found]) -> list[Found]:
    """Return the runs that the identity's clearance covers. One that lacks an input of its level needs the highest."""
    known = [
        scope.clearance.data(index, run.task, run.job_id, run.tenant, {"body": run.arguments}, run.headers)
        for index, (_, run) in enumerate(found)
        if not run.is_abridged and run.headers is not None
    ]
    levels = scope.clearance.levels(session, known)
    return [
        each
        for index, each in enumerate(found)
        if levels.get(index, HIGHEST) <= scope.identity.clearance_for(each.run.tenant, *scope.permissions)
    ]


def explain_withheld(harness: Runtime, words: str, arguments: Iterable[Term] = ()) -> str:
    """Return why a `name=value` among the words or `arguments` cannot be found, or an empty string."""
    tracked = {name for name in harness.app.tasks if matches(name, harness.settings.track)}
    tasks = sorted(name for name in {*tracked, *harness.jobs()} if not name.startswith(("celery.", "harness.")))
    for term in (*(Search.parse(words).parts if words else ()), *arguments):
        parameter = (term.name or "").partition(".")[0]
        owners = [task for task in tasks if parameter in get_signature(harness, task).parameters]
        if reason := next(filter(None, (_explain(harness, task, term) for task in owners)), ""):
            return reason
    return ""


def _explain(harness: Runtime, task: str, term: Term) -> str:
    """Describe a call with the searched value as a worker would, and see whether the search finds that record."""
    path = (term.name or "").split(".")
    value: Any = min(term.texts, key=len)
    with suppress(ValueError, RecursionError):
        value = json.loads(value)
    kwargs = value
    for name in reversed(path):
        kwargs = {name: kwargs}
    message = Message(json.dumps([[], kwargs, {}]).encode(), "application/json", "utf-8", {"task": task}, {}, "")
    recorded = Describer(harness).show_arguments(task, message)
    if term.matches(recorded):
        return ""
    if recorded is None:
        return f"The history records no arguments of {task}, because history_no_arguments selects it."
    if MASK in json.dumps(recorded, ensure_ascii=False):
        return f"The history masks {term.name} as a secret, so it cannot be searched."
    if matches(path[-1], [each[1:] for each in harness.settings.history_identifiers if each.startswith("!")]):
        return f"The history does not record {term.name}, because history_identifiers excludes it."
    is_identifier = Identifiers([path[-1]]).reduce(path[-1], value) == value
    setting = f"history_identifiers={json.dumps(path[-1:])}" if is_identifier else f'history_arguments=["{task}"]'
    return f"The history does not record {term.name}. To find later runs by it, pass {setting} to Harness()."
