"""Read jobs on behalf of one identity, with the same scoping, masking and auditing as dead letters."""

import json
import re
import time
from collections.abc import Callable, Hashable, Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, NamedTuple

from sqlalchemy.orm import Session

from harness.arguments.message import jsonable
from harness.arguments.redaction import mask_by_name
from harness.core.text import pluralize
from harness.failures.reasons import tracked_consumer
from harness.features.history.search import ID_NAMES, TASK_NAMES, Search, Term
from harness.features.history.values import may_be_prefix
from harness.features.sources.queries import ReceivedMessages
from harness.jobs.masking import Masker, get_signature, has_error_text, is_call
from harness.ops.access.identity import Permission
from harness.ops.access.masking import mask_dead_letter, mask_inbox_row
from harness.ops.access.scope import Collaborator
from harness.ops.cache import GRACE
from harness.ops.errors import NotFound
from harness.ops.jobs.running import RunningJob, RunningJobs
from harness.ops.jobs.status import find_statuses
from harness.ops.jobs.timeline import STEERING, HistoryState, JobHistory, Step, explain_waits, histories, waiting
from harness.ops.letters.reading import DeadLetterReader
from harness.ops.records import JobLife, Row
from harness.outcomes.state import Blocker, Wait
from harness.schema.tables import PageCursor
from harness.store.dead_letter_search import Filter, Summary
from harness.store.key_locks import HeldKey
from harness.store.message_search import Clue, MessageSearch, PossibleMatch
from harness.store.waiting import JobFilter, WaitCount
from harness.worker.reporting.queues import get_caps

_PRIVATE_FIELDS = (
    "job_id",
    "correlation_id",
    "ordering_key",
    "error_message",
    "traceback",
    "arguments",
    "relay_error",
    "lease",
)
PRESUMED_LOST = "It was presumed lost for a while, because its worker had stopped reporting."
#: Maximum number of operators' actions in a job's timeline.
MAX_STEERING = 20
_MAY_RUN = (HistoryState.sent, HistoryState.claimed, HistoryState.running, HistoryState.cancelled)
_OF_KEY = "other jobs of its key"
_PUBLIC_WAITS = {Wait.pause: "a pause", Wait.lease: "a lock or a limit", Wait.sender: "its sender"}
#: The rows after which a search stops unless it is thorough, and the seconds after which any search does.
ROW_LIMIT = 20_000
TIME_LIMIT = 20.0
#: The most terms, and pieces of each value, by which the server picks rows. Fewer only let more rows through.
MAX_CLUES = 4


class JobReader(Collaborator):
    """Query jobs and the inbox. `payload` and `reveal` are as for `DeadLetterReader`."""

    def get(self, job_id: str, *, payload: bool = True) -> list[JobLife]:
        """Return the state and history of each consumer's job with this ID."""
        runs = RunningJobs(self.scope)
        running = {run.task: runs.with_status(job_id, run) for run in runs.find(job_id=job_id, with_silent=True)}
        with self.scope.begin() as session:
            found, waits, newest = self._load_job(session, job_id, payload=payload)
            if not (found or running):
                raise NotFound("No such job.")
        jobs = []
        letters = DeadLetterReader(self.scope)
        for life in map(self._mask_history, found):
            row = self._waiting(waits[life.consumer], payload=payload) if life.consumer in waits else None
            letter = letters.to_row(newest[life.consumer], payload=payload) if life.consumer in newest else None
            current = row.pop("current") if row else None
            run = running.pop(life.task, None)
            # A lease or a report may be older than the job's outcome. A plain task's ID can run again at any time.
            if run and run.is_job and life.state not in _MAY_RUN:
                run = None
            facts = life.task, life.consumer, life.state, life.since, life.steps
            notes = [PRESUMED_LOST] if life.was_presumed_lost else []
            job = JobLife(
                job_id, *facts, row, letter, run, notes=notes, current=current, completed_at=life.completed_at
            )
            if (merge := life.merged) is not None:
                survivor = merge.survivor if self.scope.may(Permission.view_payload, merge.tenant) else None
                job = replace(job, skipped=merge.skipped, merged=not merge.skipped, survivor=survivor)
            jobs.append(job)
        return jobs + [self._first_run(job_id, run) for run in running.values()]

    def _runs_in_fence(self, task: str) -> bool:
        return self.harness.is_atomic(task) and not self.harness.is_external(task)

    def _first_run(self, job_id: str, run: RunningJob) -> JobLife:
        spec = self.harness.jobs().get(run.task)
        since = run.started_at or datetime.now(UTC)
        consumer = spec.consumer if spec else tracked_consumer(self.service, run.task)
        steps = [Step(run.started_at, f"started on {run.worker}")] if run.started_at else []
        return JobLife(job_id, run.task, consumer, HistoryState.running, since, steps, None, None, run)

    def records(self, job_id: str, *, payload: bool = True, reveal: bool = False) -> list[JobHistory]:
        """Like `get`, with the stored rows. Returns an empty list for an unknown ID."""
        with self.scope.begin() as session:
            found, _, _ = JobReader(self.scope.narrowed(Permission.view_payload))._load_job(
                session, job_id, payload=payload or reveal, reveal=reveal
            )
        return found if reveal else [self._mask_history(life) for life in found]

    def results(self, job_id: str, *, reveal: bool = False) -> dict[str, Any]:
        """Return the stored result of each consumer's finished job with this ID. The read is audited."""
        self.scope.require_everything(Permission.view_payload)
        done = [status for status in find_statuses(self.harness, [job_id]) if status.result is not None]
        with self.scope.begin() as session:
            self.scope.audit_list(session, "job_ids", ((status.tenant, job_id) for status in done), reveal=reveal)
        results = {status.consumer: jsonable(status.result) for status in done}
        return results if reveal else {consumer: mask_by_name(result) for consumer, result in results.items()}

    def conflicts(self, job_id: str) -> list[tuple[int, str]]:
        """Return the ID and status of each visible dead letter of a message that reused this job ID."""
        self.scope.require(Permission.view)
        with self.scope.begin() as session:
            found = self.store.dead_letters.search.find_conflicts(session, self.service, job_id)
            visible = self.scope.visible_by_id(session, dict(found))
        return [each for each in found if each[0] in visible]

    def list_steering(self, job_id: str) -> list[dict[str, Any]]:
        """Return the audit entries of the operators who have rescheduled or terminated a task, oldest first."""
        self.scope.require(Permission.view)
        if not self.scope.sees_all_levels:  # an entry has no level
            return []
        which: dict[str, Any] = {"job_id": job_id, "action": tuple(STEERING), "tenants": self.scope.tenants}
        with self.scope.begin() as session:
            return self.store.audit.find(session, self.service, limit=MAX_STEERING, **which)[::-1]

    def _load_job(
        self, session: Session, job_id: str, *, payload: bool, reveal: bool = False
    ) -> tuple[list[JobHistory], dict[str, dict[str, Any]], dict[str, Summary]]:
        """Return a job's visible histories, and its inbox row and newest dead letter by consumer."""
        self.scope.require(Permission.view)
        stored = histories(session, self.store, self.service, job_id, self.scope.tenants, self._runs_in_fence)
        found = [*map(self._name_task, stored)]
        which = JobFilter(row_ids=tuple(life.row.id for life in found if life.row), tenants=self.scope.tenants)
        rows = waiting(session, self.store, self.service, which, limit=None) if which.row_ids else []
        dead = self.scope.summaries(session, Filter(job_id=job_id)) if any(life.dead_letter for life in found) else []
        waits = {row["consumer"]: row for row in rows}
        if not self.scope.sees_all_levels:
            # Every row of the job must be visible. A fence alone has no level.
            visible = {each.id for each in self.scope.visible(session, dead)}
            hidden = {each.consumer for each in dead if each.id not in visible}
            hidden |= waits.keys() - {row["consumer"] for row in self.scope.visible_jobs(session, rows)}
            known = {each.consumer for each in dead} | waits.keys()
            found = [life for life in found if life.consumer in known - hidden]
        if payload:
            read = {(each.tenant, job_id) for life in found for each in (life.row, life.dead_letter) if each}
            self.scope.audit_list(session, "job_ids", read, reveal=reveal)
        return found, waits, {each.consumer: each for each in reversed(dead)}

    def _name_task(self, life: JobHistory) -> JobHistory:
        """A fence stores only the consumer, which is not the task's name if the job sets `consumer=`."""
        jobs = self.harness.jobs()
        if life.row or life.dead_letter or life.merged or life.task in jobs:
            return life
        return replace(
            life, task=next((name for name, job in jobs.items() if job.consumer == life.consumer), life.task)
        )

    def _mask_history(self, life: JobHistory) -> JobHistory:
        steps = life.steps
        for stored in (life.row, life.dead_letter):
            if stored is not None:
                readable = self.scope.may(Permission.view_payload, stored.tenant)
                scrub = Masker.for_message(self.harness, stored.task, stored.message).scrub
                steps = [replace(step, error=scrub(step.error) if readable else "") for step in steps]
        row = life.row and mask_inbox_row(self.harness, life.row)
        letter = life.dead_letter and mask_dead_letter(self.harness, life.dead_letter)
        return replace(life, steps=steps, row=row, dead_letter=letter)

    def search(
        self, words: str, *, limit: int = 50, thorough: bool = False
    ) -> tuple[list[Row], list[dict[str, Any]], str]:
        """Find dead letters and waiting jobs by ID prefix, argument value or `name=value`. Say what was left out."""
        name, equals, value = (part.strip() for part in words.partition("="))
        filters = [Filter(id_prefix=words)]
        if equals and name.isidentifier():
            argument = self.harness.argument(name, value)
            filters.append(Filter(arguments=(replace(argument, value=jsonable(argument.value)),)))
        tasks = [task for task in self.harness.app.tasks if not task.startswith(("celery.", "harness."))]
        names = {each for task in tasks for each in get_signature(self.harness, task).parameters}
        if not (equals and name in names):  # a value can contain "=" too
            filters.append(Filter(any_argument=(tuple(sorted(names)), words)))
        pages = [DeadLetterReader(self.scope).find(which, limit=limit) for which in filters]
        rows = {row.id: row for page in pages for row in page.rows}
        waits = self.find(JobFilter(id_prefix=words), limit=limit)
        if len(waits) == limit:
            return [*rows.values()], waits, ""
        row_ids, unseen = WaitingSearch(self.scope).find(words, limit, thorough=thorough)
        if others := {*row_ids} - {row["cursor"][1] for row in waits}:
            waits += self.find(JobFilter(row_ids=tuple(others)), limit=limit - len(waits))
        return [*rows.values()], waits, unseen

    def find(
        self, which: JobFilter, *, limit: int = 50, after: PageCursor | None = None, payload: bool = True
    ) -> list[dict[str, Any]]:
        """Return waiting jobs and outbox messages, next due first. `after` is the previous page's last `cursor`."""
        scope = self.scope.for_jobs(which)
        which = replace(which, tenants=scope.tenants)
        with self.scope.begin() as session:

            def fetch(last: dict[str, Any] | None, size: int) -> list[dict[str, Any]]:
                cursor = last["cursor"] if last else after
                return waiting(session, self.store, self.service, which, limit=size, after=cursor)

            rows = scope.scan(session, fetch, scope.visible_jobs, limit)
            if payload:
                self.scope.audit_list(session, "job_ids", ((row["tenant"], row["job_id"]) for row in rows))
        return [self._waiting(row, payload=payload) | {"cursor": row["cursor"]} for row in rows]

    def in_order(self, ordering_key: str, *, limit: int = 50) -> list[dict[str, Any]]:
        """Return the first waiting jobs of an ordering key in the order in which they will run, without arguments."""
        scope = self.scope.narrowed(Permission.view, Permission.view_payload)
        which = JobFilter(ordering_key=ordering_key, tenants=scope.tenants)
        with self.scope.begin() as session:
            rows = self.store.waiting.find_in_order(session, self.service, which, limit)
            rows = explain_waits(session, self.store, self.service, scope.visible_jobs(session, rows))
        return [self._waiting(row, payload=False) for row in rows]

    def total(self, which: JobFilter) -> int:
        """Count every waiting job that matches."""
        self.scope.require_everything(Permission.view_payload)
        with self.scope.begin() as session:
            return self.store.waiting.total(session, self.service, which)

    def held_keys(self, limit: int) -> list[HeldKey]:
        """Return the ordering keys that wait for an open transaction."""
        self.scope.require_everything(Permission.view_payload)
        with self.scope.begin() as session:
            return list(self.store.key_locks.held(session, self.service, limit))

    def blocked_keys(
        self, *, limit: int = 50, after: PageCursor | None = None, with_jobs: bool = False
    ) -> list[dict[str, Any]]:
        """Return the ordering keys blocked by a dead letter, oldest first. `after` is (`since`, `letter_id`)."""
        self.scope.require(Permission.view)
        with self.scope.begin() as session:

            def fetch(last: dict[str, Any] | None, size: int) -> list[dict[str, Any]]:
                cursor = (last["since"], last["letter_id"]) if last else after
                return self.store.order.blocked(
                    session, self.service, size, self.scope.tenants, cursor, with_jobs=with_jobs
                )

            rows = self.scope.scan(session, fetch, self.scope.with_visible_letter, limit)
        hidden = {"ordering_key": None, "job_id": None}
        return [row if self.scope.may(Permission.view_payload, row["tenant"]) else row | hidden for row in rows]

    def count_waiting(self) -> dict[str, WaitCount]:
        """Count waiting jobs by `Wait`."""
        return self._count(self.store.waiting.count, "waits") or {}

    def count_by_task(self, kind: Wait) -> Sequence[Any]:
        """Count the jobs with one kind of wait by task, most first."""
        return self._count(partial(self.store.waiting.count_by_task, kind=kind), "tasks", kind, grace=30.0) or []

    def count_retries(self) -> Sequence[Any]:
        """Like `count_by_task`, for the jobs that have failed and wait for their backoff or behind other work."""
        return self._count(self.store.waiting.count_retries, "retries", grace=30.0) or []

    def count_late(self) -> tuple[int, float]:
        """Count the jobs that the relay should have published, and return that with the longest delay in seconds."""
        return self._count(partial(self.store.waiting.count_late, caps=get_caps(self.harness)), "late") or (0, 0.0)

    def _count[T](self, query: Callable[..., T], *key: Hashable, grace: float = GRACE) -> T | None:
        """Run a query through the cache. Return None with limited clearance, as counts would disclose hidden jobs."""
        self.scope.require(Permission.view)

        def count() -> T:
            with self.scope.begin() as session:
                return query(session, self.service, tenants=self.scope.tenants)

        return self.scope.cached(count, *key, grace=grace) if self.scope.sees_all_levels else None

    def received(self, source: str | None, since: timedelta, limit: int) -> Sequence[Any]:
        """Return the records of messages that sources have ingested."""
        self.scope.require_everything(Permission.view_payload)
        with self.scope.begin() as session:
            return self.store.get(ReceivedMessages).find(session, self.service, source=source, since=since, limit=limit)

    def _waiting(self, row: dict[str, Any], *, payload: bool) -> dict[str, Any]:
        shown = {name: value for name, value in row.items() if name not in ("message", "cursor")}
        if self.scope.may(Permission.view_payload, row["tenant"]):
            if not (payload or has_error_text(shown)):  # nothing to mask
                return shown | {"arguments": None}
            masker = Masker.for_message(self.harness, row["task"], row["message"])
            if not payload:
                return masker.listing(shown) | {"arguments": None}
            return masker.listing(shown) | {"arguments": masker.arguments, "masked_arguments": masker.masked_arguments}
        waits_for = row["waits_for"] and _PUBLIC_WAITS.get(Wait.pause if row["paused"] else row["kind"], _OF_KEY)
        blocker = row["current"].blocker
        current = replace(row["current"], lease=None, blocker=blocker and Blocker(blocker.kind))
        return shown | dict.fromkeys(_PRIVATE_FIELDS) | {"waits_for": waits_for, "current": current}


class Matches(NamedTuple):
    """The IDs of the matching inbox rows, newest first. `unseen` says what was not searched, or is empty."""

    row_ids: list[int]
    unseen: str = ""


class WaitingSearch(Collaborator):
    """Find waiting rows by the words that find a run in the history. The caller checks their data levels.

    No index holds their arguments. The server picks the rows whose bytes could match, and the masked arguments decide.
    """

    def find(self, words: str, limit: int, *, thorough: bool) -> Matches:
        """Return up to `limit` matches among the identity's tenants. `thorough` ignores `ROW_LIMIT`."""
        scope = self.scope.narrowed(Permission.view, Permission.view_payload)
        search = Search.parse(words)
        prefix = words if may_be_prefix(words) else None
        readings = [[_build_clue(term)] for term in search.whole]
        readings += [[*map(_build_clue, search.parts[:MAX_CLUES])]] if search.parts else []
        queries = self.store.get(MessageSearch)
        deadline = time.monotonic() + TIME_LIMIT
        found: list[int] = []
        before: int | None = 2**63 - 1
        searched = 0
        with scope.begin() as session:
            while before is not None:
                rows, before, count = queries.read(session, self.service, scope.tenants, readings, prefix, before)
                searched += count
                for row in rows:
                    is_prefixed = prefix is not None and row.job_id.startswith(prefix)
                    if is_prefixed or search.matches(self._read_arguments(row), row.job_id, row.task):
                        found.append(row.id)
                    if len(found) == limit:
                        return Matches(found)
                is_spent = time.monotonic() > deadline or (searched >= ROW_LIMIT and not thorough)
                if before is not None and is_spent:
                    newest = pluralize(searched, "newest task") if scope.sees_all_levels else "newest tasks"
                    return Matches(found, f"the arguments of all but the {newest} in PostgreSQL")
        return Matches(found)

    def _read_arguments(self, row: PossibleMatch) -> dict[str, Any] | None:
        """Return the masked arguments by name. A positional one without a parameter of its own is numbered."""
        call = Masker.for_message(self.harness, row.task, row.message).arguments
        if not is_call(call):
            return None
        parameters = get_signature(self.harness, row.task).parameters.values()
        names = dict(enumerate(each.name for each in parameters if each.kind <= each.POSITIONAL_OR_KEYWORD))
        return {names.get(index, str(index + 1)): value for index, value in enumerate(call["args"])} | {
            **call["kwargs"]
        }


def _build_clue(term: Term) -> Clue:
    pieces: list[list[bytes]] = []
    for spelling in term.spellings:
        # Every JSON encoder leaves letters and digits as they are. Other text may be escaped or not.
        if plain := re.findall("[A-Za-z0-9]+", spelling):
            pieces.append([each.encode() for each in sorted(plain, key=len)[-MAX_CLUES:]])
        else:
            pieces += [
                [json.dumps(spelling, ensure_ascii=each)[1:-1].encode(errors="ignore")] for each in (True, False)
            ]
    return Clue(pieces, [*term.texts] if term.name in (*ID_NAMES, *TASK_NAMES) else [])
