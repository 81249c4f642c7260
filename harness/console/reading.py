"""What somebody sees of a service: page and HTTP API read everything through `Reader`.

Every query names the service and the tenants that may be seen. What needs a higher clearance is left out of lists, and
is not found by its id. Arguments, error texts and ids that may have a meaning are shown with `view_payload` only.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from datetime import datetime
from functools import partial
from typing import Any, TypeVar

from pydantic import TypeAdapter, ValidationError
from sqlalchemy import text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from harness.admin import steer
from harness.admin.edit import Form, form_of
from harness.admin.history import JobState, Step, histories, waiting
from harness.admin.steer import Scheduled, schedule
from harness.checks.finding import Finding
from harness.checks.run import diagnose
from harness.console.clearance import Clearance, JobData
from harness.console.identity import HIGHEST, Identity, Permission
from harness.console.recent import GRACE, Recent
from harness.core.attached import Attached
from harness.core.errors import HarnessError
from harness.core.message import ATTACHED, Message, attached_in, view_of
from harness.core.reasons import ADVICE, Advice
from harness.db.database import Database
from harness.db.errors import DatabaseUnavailable, sqlstate
from harness.runtime import Runtime
from harness.store import counts
from harness.store.audit import Action
from harness.store.bulk import BulkAct
from harness.store.dead_letters import DeadLetter, Filter, Summary
from harness.store.heartbeats import Heartbeat
from harness.store.pauses import Pause, What
from harness.store.tables import EVERY_ROW, PageCursor, Tenants
from harness.watch.audit_seals import Findings, verify

#: So many rows are counted, and so many are looked through where each row's level must be asked for.
MOST = 1000
#: Rows whose levels are asked for at once.
BATCH = 200
#: Seconds for one statement.
PATIENCE = 10
#: Seconds for which what the checks and the seals of the audit log have said is shown while they are looked at anew.
PATIENCE_WITH_CHECKS = 60.0
QUERY_CANCELED = "57014"
#: Seconds after which somebody who does not see every level is told that there is no such thing.
NOT_FOUND_AFTER = 0.1

T = TypeVar("T")


class NotFound(HarnessError):
    """There is no such thing for this identity. Whether there is one for others must not be told."""


class TooMuch(HarnessError):
    """A search takes too long."""


class Forbidden(HarnessError):
    """The identity lacks a permission."""

    def __init__(self, permission: Permission) -> None:
        super().__init__(f"This needs the permission {permission}.")
        self.permission = permission


@dataclass(frozen=True, slots=True)
class Row:
    """A dead letter in a list.

    `job_id`, `correlation_id`, `ordering_key`, `error_message` and `arguments` are None without `view_payload`.
    `known`: a job of the app has this task. `died_at`: when its last attempt failed.
    """

    id: int
    task: str
    consumer: str
    queue: str
    tenant: str | None
    job_id: str | None
    correlation_id: str | None
    ordering_key: str | None
    reason: str
    said: str
    status: str
    attempts: int
    error_type: str
    error_message: str | None
    fingerprint: str
    replays: int
    surfaced: str | None
    known: bool
    died_at: datetime
    created_at: datetime
    updated_at: datetime
    resolved_at: datetime | None
    arguments: Any


@dataclass(frozen=True, slots=True)
class Page:
    """A page of a list of dead letters, newest first.

    `older`, `newer`: what `before` and `after` are for the next page in that direction; None: there is none. `total`:
    how many this identity sees on all pages, counted up to `MOST`. `truncated`: there may be more.
    """

    rows: list[Row]
    older: int | None
    newer: int | None
    total: int
    truncated: bool


@dataclass(frozen=True, slots=True)
class Details:
    """One dead letter. Without `view_payload`, `traceback` and `message` are empty, and `failures` have no texts.

    `fence`: the state of its job's fence. `in_inbox`: it is being tried again. `blocks`: the other jobs of its key wait
    for it. `audit`: who did what to it, oldest first.
    """

    row: Row
    advice: Advice
    traceback: str
    failures: list[dict[str, Any]]
    lineage: list[dict[str, Any]]
    reviewer: str | None
    reviewed_at: datetime | None
    discard_reason: str | None
    deliveries: int
    priority: int
    sequence: int | None
    message: Message | None
    fence: str | None
    in_inbox: bool
    blocks: bool
    audit: list[dict[str, Any]]


@dataclass(frozen=True, slots=True)
class JobLife:
    """What became of a job of one consumer, with its life in order of time.

    `waits`: what the inbox says of it, as `Reader.inbox` does. `dead_letter`: its newest one.
    """

    job_id: str
    task: str
    consumer: str
    state: JobState
    since: datetime
    steps: list[Step]
    waits: dict[str, Any] | None
    dead_letter: Row | None


class Reader:
    """Everything that `identity` sees of the service of `harness`.

    Each method is a transaction of its own. It raises Forbidden, NotFound or DatabaseUnavailable.
    """

    def __init__(
        self, harness: Runtime, identity: Identity, database: Database | None = None, recent: Recent | None = None
    ) -> None:
        self.harness, self.identity, self.recent = harness, identity, recent
        self.database = database or harness.database
        self.service, self.store = harness.settings.service, harness.store
        self.clearance = Clearance(harness)
        if identity.may(Permission.platform):
            self.tenants = Tenants()
        else:
            self.tenants = Tenants(identity.tenants, unowned=False)

    @property
    def sees_all_levels(self) -> bool:
        return not self.clearance.is_on or self.identity.clearance >= HIGHEST

    def shared(self, find: Callable[[], T], *question: Hashable, grace: float = GRACE) -> T:
        """What `find` returns, which all with the same rights get alike, found about once a second for all of them.

        Who does not see every level always gets it anew: levels are those of now. `grace`: as of `Recent.get`.
        """
        if self.recent is None or not self.sees_all_levels:
            return find()
        return self.recent.get((*question, self.identity.permissions, self.identity.tenants), find, grace)

    def need(self, *permissions: Permission) -> None:
        """Raise Forbidden for the first of these permissions that the identity lacks."""
        for permission in permissions:
            if not self.identity.may(permission):
                raise Forbidden(permission)

    @contextmanager
    def begin(self) -> Iterator[Session]:
        """A transaction in which no statement takes long.

        What is not found takes its time: whether a level had to be asked for must not be seen from outside.
        """
        until = time.monotonic() + (0.0 if self.sees_all_levels else NOT_FOUND_AFTER)
        try:
            with self.database.begin("console") as session:
                # Nothing here runs for so long that compiling it first would pay.
                session.execute(text(f"SET LOCAL statement_timeout = '{PATIENCE}s'; SET LOCAL jit = off"))
                yield session
        except NotFound:
            time.sleep(max(0.0, until - time.monotonic()))
            raise
        except DBAPIError as error:
            if sqlstate(error) != QUERY_CANCELED:
                raise
            raise TooMuch(f"PostgreSQL was not done with this within {PATIENCE} s. Narrow the filter.") from error

    # -- dead letters --------------------------------------------------------------------------------------------------

    def dead_letters(
        self, which: Filter, *, limit: int = 50, before: int | None = None, after: int | None = None
    ) -> Page:
        """A page of the dead letters that match: those before, or after, the dead letter of this id."""
        which = self._mine(which)
        with self.begin() as session:
            if self.sees_all_levels:
                letters = self.store.dead_letters
                ids = letters.newest(session, self.service, which, MOST + 1)
                total, truncated = len(ids), len(ids) > MOST
                if before is None and after is None:  # who searches for a text searches once
                    ids, options = ids[: limit + 1], {}
                    which = replace(self._mine(Filter()), ids=tuple(ids))
                else:
                    options = {"before": before, "after": after}
                found = letters.summaries(session, self.service, which, limit=limit + 1, **options) if ids else []
            else:
                found, cut = self._look_through(session, which, before=before, after=after)
                total, truncated = len(found), cut
                if before is not None or after is not None:
                    everything, truncated = self._look_through(session, which)
                    total, truncated = len(everything), truncated or cut
        more = len(found) > limit
        shown = found[-limit:] if after is not None else found[:limit]
        older = more if after is None else True
        newer = before is not None if after is None else more
        return Page(
            [self._row(each) for each in shown],
            shown[-1].id if shown and older else None,
            shown[0].id if shown and newer else None,
            min(total, MOST),
            truncated,
        )

    def dead_letter(self, letter_id: int, *, look: bool = True) -> Details:
        """One dead letter. That it was looked at goes to the audit log, in the same transaction.

        Without `look` nothing is written, and there is no traceback, message or text of a failure.
        """
        self.need(Permission.view)
        with self.begin() as session:
            summary, letter = self._find(session, letter_id)
            trail = self.store.audit.of_letter(session, letter_id)
            fence = self.store.fence.look(session, letter.key)
            in_inbox = self.store.inbox.find(session, letter.key) is not None
            blocks = self.store.order.blocks(session, letter_id)
            if look:
                self._note_look(session, letter)
        clear = look and self.identity.may(Permission.view_payload)
        if not self.identity.may(Permission.audit):
            trail = [each for each in trail if each["action"] != "viewed"]
        return Details(
            self._row(summary),
            ADVICE[letter.reason],
            letter.traceback if clear else "",
            letter.failures if clear else [_bare(failure) for failure in letter.failures],
            letter.lineage,
            letter.reviewer,
            letter.reviewed_at,
            letter.discard_reason,
            letter.deliveries,
            letter.priority,
            letter.sequence,
            letter.message if clear else None,
            None if fence is None else str(fence.state),
            in_inbox,
            blocks,
            trail if clear else [each | {"job_id": None, "details": {}} for each in trail],
        )

    def message(self, letter_id: int) -> Message:
        """The exact message of a dead letter. That it was looked at goes to the audit log."""
        self.need(Permission.view, Permission.view_payload)
        with self.begin() as session:
            _, letter = self._find(session, letter_id)
            self._note_look(session, letter)
        return letter.message

    def attached(self, letter_id: int, sha256: str) -> Attached[bytes]:
        """A content that an argument of a dead letter refers to. That it was looked at goes to the audit log."""
        self.need(Permission.view, Permission.view_payload)
        with self.begin() as session:
            _, letter = self._find(session, letter_id)
            reference = next((each for each in attached_in(letter.message) if each[ATTACHED] == sha256), None)
            if reference is not None:
                self._note_look(session, letter)
        try:
            return TypeAdapter(Attached[bytes]).validate_python(reference)
        except ValidationError:  # there is none, or it is broken
            raise NotFound("It has no such content.") from None

    def form(self, letter_id: int) -> Form:
        """The form with which its arguments are changed. That somebody has seen them goes to the audit log."""
        self.need(Permission.view, Permission.view_payload, Permission.edit)
        with self.begin() as session:
            _, letter = self._find(session, letter_id)
            self._note_look(session, letter)
        return form_of(self.harness, letter)

    def require(self, letter_id: int) -> DeadLetter:
        """The dead letter, for who wants to change it. Raises NotFound where this identity may not see it."""
        with self.begin() as session:
            return self._find(session, letter_id)[1]

    def chosen(self, which: Filter, limit: int) -> list[tuple[int, int]]:
        """The oldest that match and wait for a decision, each with its number of replays: for an act on all of them.

        Who may not see every level gets those among the newest `MOST`.
        """
        which = replace(self._mine(which), status="pending_review")
        with self.begin() as session:
            if self.sees_all_levels:
                return self.store.dead_letters.chosen(session, self.service, which, limit)
            found, _ = self._look_through(session, which)
        return [(each.id, each.replays) for each in reversed(found)][:limit]

    def acts(self, act_id: int | None = None, *, limit: int = 50) -> list[BulkAct]:
        """Acts on many dead letters, newest first. Their numbers are for who has begun them, or sees everything."""
        self.need(Permission.view)
        actor = None if self.sees_all_levels and self.tenants == EVERY_ROW else self.identity.name

        def find() -> list[BulkAct]:
            with self.begin() as session:
                if not self.store.bulk.exists(session):
                    return []
                return self.store.bulk.find(session, self.service, act_id=act_id, actor=actor, limit=limit)

        return find() if act_id is not None else self.shared(find, "acts", actor, limit)

    # -- jobs ----------------------------------------------------------------------------------------------------------

    def job(self, job_id: str) -> list[JobLife]:
        """What became of the job of each consumer that has had this id. Raises NotFound where there is none."""
        self.need(Permission.view)
        with self.begin() as session:
            found = histories(session, self.store, self.service, job_id, self.tenants)
            rows = waiting(session, self.store, self.service, job_id=job_id, tenants=self.tenants, messages=True)
            waits = {row["consumer"]: row for row in rows}
            dead = self.store.dead_letters.summaries(session, self.service, self._mine(Filter(job_id=job_id)))
            if not self.sees_all_levels:
                # Each thing that is known of the job counts, and a fence alone says nothing of its level.
                rows_seen = {row["consumer"] for row in self._visible_rows(session, list(waits.values()))}
                dead_seen = {each.id for each in self._visible(session, dead)}
                hidden = {each.consumer for each in dead if each.id not in dead_seen} | (waits.keys() - rows_seen)
                known = {each.consumer for each in dead} | waits.keys()
                found = [life for life in found if life.consumer in known - hidden]
            if not found:
                raise NotFound("No such job.")
        clear = self.identity.may(Permission.view_payload)
        newest = {each.consumer: each for each in reversed(dead)}
        return [
            JobLife(
                life.job_id,
                life.task,
                life.consumer,
                life.state,
                life.since,
                life.steps if clear else [replace(step, error="") for step in life.steps],
                self._waiting(waits[life.consumer]) if life.consumer in waits else None,
                self._row(newest[life.consumer]) if life.consumer in newest else None,
            )
            for life in found
        ]

    def inbox(self, *, limit: int = 50, **which: Any) -> list[dict[str, Any]]:
        """The jobs that wait in the inbox, the next first; see `harness.history.waiting`. `arguments`: a view of them.

        `which`: `job_id`, `ordering_key`, `correlation_id`, or `after`, the `cursor` of the last row of a page. Who may
        not see every level gets those among the next `MOST`.
        """
        self.need(Permission.view)
        most = limit if self.sees_all_levels else MOST
        with self.begin() as session:
            rows = waiting(session, self.store, self.service, tenants=self.tenants, limit=most, messages=True, **which)
            if not self.sees_all_levels:
                rows = self._visible_rows(session, rows)
        return [self._waiting(row) | {"cursor": row["cursor"]} for row in rows[:limit]]

    def blocked_keys(self, *, limit: int = 50, after: PageCursor | None = None) -> list[dict[str, Any]]:
        """The ordering keys that wait for a dead letter, the longest blocked first, with how many jobs wait.

        `after`: those after the one with this `since` and `letter_id`.
        """
        self.need(Permission.view)
        most = limit if self.sees_all_levels else MOST
        with self.begin() as session:
            rows = self.store.order.blocked(session, self.service, most, self.tenants, after)
            if not self.sees_all_levels and rows:
                which = self._mine(Filter(ids=tuple(row["letter_id"] for row in rows)))
                letters = self.store.dead_letters.summaries(session, self.service, which, limit=None)
                seen = {letter.id for letter in self._visible(session, letters)}
                rows = [row for row in rows if row["letter_id"] in seen]
        hidden = {} if self.identity.may(Permission.view_payload) else {"ordering_key": None, "job_id": None}
        return [row | hidden for row in rows[:limit]]

    def waits(self) -> dict[str, Any]:
        """How many jobs are in the inbox, by what they wait for: rows of `counts.waits` by their `kind`.

        Nothing for who may not see every level: the numbers would tell of jobs that are hidden.
        """
        self.need(Permission.view)
        if not self.sees_all_levels:
            return {}

        def find() -> dict[str, Any]:
            with self.begin() as session:
                return {row.kind: row for row in counts.waits(session, self.store.schema, self.service, self.tenants)}

        return self.shared(find, "waits")

    def require_waiting(self, *, job_id: str | None = None, ordering_key: str | None = None) -> None:
        """For who wants to change what waits. Raises NotFound where this identity does not see all of these jobs."""
        self.need(Permission.view)
        if self.sees_all_levels and self.tenants == EVERY_ROW:
            return
        which: dict[str, Any] = {"job_id": job_id, "ordering_key": ordering_key}
        with self.begin() as session:
            found = waiting(session, self.store, self.service, limit=MOST, messages=True, **which)
            mine = waiting(session, self.store, self.service, tenants=self.tenants, limit=MOST, messages=True, **which)
            seen = mine if self.sees_all_levels else self._visible_rows(session, mine)
            if not seen or len(seen) < len(found) or len(found) == MOST:
                raise NotFound("No such job.")

    def pauses(self) -> list[Pause]:
        """The pauses that are in force and concern this identity, the oldest first."""
        self.need(Permission.view)
        found = steer.pauses(self.harness)
        if self.tenants == EVERY_ROW:
            return found
        names = self.tenants.names
        shared = (What.job, What.queue)
        return [
            each
            for each in found
            if each.what in shared or (each.what is What.tenant and (names is None or each.name in names))
        ]

    # -- the service ---------------------------------------------------------------------------------------------------

    def heartbeats(self) -> list[Heartbeat]:
        """When relays, receivers and beat were last at work, the newest first."""
        self.need(Permission.view)
        with self.begin() as session:
            heartbeats = self.store.heartbeats
            return heartbeats.seen(session, self.service) if heartbeats.exists(session) else []

    def checks(self) -> list[Finding]:
        """What `harness check` finds, the worst first. Asks PostgreSQL and the broker, which may take seconds."""
        self.need(Permission.view, Permission.platform)
        return self.shared(lambda: diagnose(self.harness), "checks", grace=PATIENCE_WITH_CHECKS)

    def schedule(self) -> list[Scheduled]:
        """The entries of beat's schedule by name."""
        self.need(Permission.view)
        return schedule(self.harness)

    def audit(self, *, limit: int = 50, before: int | None = None, **equal: Any) -> list[dict[str, Any]]:
        """Rows of the audit log, newest first. `equal`: `actor`, `action`, `letter_id`, `consumer` or `job_id`."""
        self.need(Permission.audit)
        most = limit if self.sees_all_levels else MOST
        with self.begin() as session:
            log, tenants = self.store.audit, self.tenants
            rows = log.find(session, self.service, limit=most, before=before, tenants=tenants, **equal)
            if not self.sees_all_levels and rows:
                which = self._mine(Filter(ids=tuple({row["letter_id"] for row in rows})))
                letters = self.store.dead_letters.summaries(session, self.service, which, limit=None)
                seen = {letter.id for letter in self._visible(session, letters)}
                rows = [row for row in rows if row["letter_id"] in seen]
        if self.identity.may(Permission.view_payload):
            return rows[:limit]
        return [row | {"job_id": None, "details": {}} for row in rows[:limit]]

    def alerts(self) -> tuple[dict[str, datetime], list[tuple[str, int, str]]]:
        """The open alerts by subject, with their time; and by channel, how many could not be sent, with the last error.

        Nothing for who does not see everything: alerts are about all tenants.
        """
        if not (self.sees_all_levels and self.identity.may(Permission.platform)):
            return {}, []
        alerts = self.store.alerts
        with self.begin() as session:
            if not alerts.exists(session):
                return {}, []
            opened = {subject: row["opened_at"] for subject, row in alerts.open(session, self.service).items()}
            lost = [(row.channel, row.messages, str(row.error)) for row in alerts.undelivered(session, self.service)]
        return opened, lost

    def seals(self) -> Findings:
        """Whether the newest rows of the audit log are as they were sealed."""
        self.need(Permission.audit)
        find = partial(verify, self.database, self.store, newest=MOST)
        return self.shared(find, "seals", grace=PATIENCE_WITH_CHECKS)

    # -- who sees what -------------------------------------------------------------------------------------------------

    def _mine(self, which: Filter) -> Filter:
        """The filter, for the rows of this identity's tenants. What searches in texts needs `view_payload`."""
        self.need(Permission.view)
        if which.error or which.arguments:
            self.need(Permission.view_payload)
        return replace(which, tenants=self.tenants)

    def _find(self, session: Session, letter_id: int) -> tuple[Summary, DeadLetter]:
        found = self.store.dead_letters.summaries(session, self.service, self._mine(Filter(ids=(letter_id,))))
        if not self.sees_all_levels:
            found = self._visible(session, found)
        letter = self.store.dead_letters.get(session, self.service, letter_id) if found else None
        if letter is None:
            raise NotFound("No such dead letter.")
        return found[0], letter

    def _look_through(
        self, session: Session, which: Filter, *, before: int | None = None, after: int | None = None
    ) -> tuple[list[Summary], bool]:
        """Those that match and may be seen, among the first `MOST` from there on; and whether there are more."""
        seen: list[Summary] = []
        looked = 0
        while True:
            size = min(BATCH, MOST + 1 - looked)
            options = {"limit": size, "before": before, "after": after}
            found = self.store.dead_letters.summaries(session, self.service, which, **options)
            looked += len(found)
            cut = looked > MOST
            if after is not None:
                seen = self._visible(session, found[1:] if cut else found) + seen
            else:
                seen += self._visible(session, found[:-1] if cut else found)
            if cut or len(found) < size:
                return seen, cut
            before, after = (None, found[0].id) if after is not None else (found[-1].id, None)

    def _visible(self, session: Session, letters: list[Summary]) -> list[Summary]:
        """Those whose level is not above the identity's clearance."""
        data = [
            self.clearance.data(each.id, each.task, each.job_id, each.tenant, each.arguments, each.headers)
            for each in letters
        ]
        levels = self._levels(session, data)
        return [each for each in letters if levels[each.id] <= self.identity.clearance]

    def _visible_rows(self, session: Session, rows: list[dict[str, Any]]) -> list[dict[str, Any]]:
        """The same for rows of the inbox."""
        data = []
        for number, row in enumerate(rows):
            message: Message = row["message"]
            who = (number, row["task"], row["job_id"], row["tenant"])
            data.append(self.clearance.data(*who, view_of(message), message.headers))
        levels = self._levels(session, data)
        return [row for number, row in enumerate(rows) if levels[number] <= self.identity.clearance]

    def _levels(self, session: Session, data: list[JobData]) -> dict[int, int]:
        return self.clearance.levels(session, data) if data else {}

    def _row(self, letter: Summary) -> Row:
        clear = self.identity.may(Permission.view_payload)
        return Row(
            letter.id,
            letter.task,
            letter.consumer,
            letter.queue,
            letter.tenant,
            letter.job_id if clear else None,
            letter.correlation_id if clear else None,
            letter.ordering_key if clear else None,
            str(letter.reason),
            ADVICE[letter.reason].said,
            letter.status,
            letter.attempts,
            letter.error_type,
            letter.error_message if clear else None,
            letter.fingerprint,
            letter.replays,
            letter.surfaced,
            getattr(self.harness.app.tasks.get(letter.task), "is_job", False),
            letter.died_at,
            letter.created_at,
            letter.updated_at,
            letter.resolved_at,
            letter.arguments if clear else None,
        )

    def _waiting(self, row: dict[str, Any]) -> dict[str, Any]:
        """A row of the inbox as this identity sees it."""
        if self.identity.may(Permission.view_payload):
            shown = row | {"arguments": view_of(row["message"])}
        else:
            hidden = (
                "job_id",
                "correlation_id",
                "ordering_key",
                "error_message",
                "traceback",
                "arguments",
                "relay_error",
            )
            shown = row | dict.fromkeys(hidden)
            shown["waits_for"] = row["waits_for"] and ("a pause" if row["paused"] else "other jobs of its key")
        del shown["message"], shown["cursor"]
        return shown

    def _note_look(self, session: Session, letter: DeadLetter) -> None:
        """Write to the audit log who has looked at what, without its content. Without that nobody sees it."""
        try:
            about = {"status": letter.status, "reason": str(letter.reason)}
            self.store.dead_letters.acted(session, letter, self.identity.name, Action.viewed, **about)
        except DBAPIError as error:
            raise DatabaseUnavailable(f"The audit log can't be written: {error.orig}") from error


def _bare(failure: dict[str, Any]) -> dict[str, Any]:
    """When, where and which attempt it was, without what it says."""
    return {name: failure[name] for name in ("at", "attempt", "worker", "kind") if name in failure}
