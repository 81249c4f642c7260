"""Delete the stored copies of jobs' arguments, results and errors, and the keys of limits that were built from them."""

import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, NamedTuple

from sqlalchemy import Row, Table, text
from sqlalchemy.orm import Session

from harness.brokers.messages import decode_arguments
from harness.failures.reasons import tracked_consumer
from harness.features.limits.queries import LimitKeys
from harness.features.limits.step import LimitsStep
from harness.ops.access.scope import Scope
from harness.ops.jobs.unfinished import UnfinishedTask, load_held
from harness.runtime import Runtime
from harness.schema import capabilities
from harness.schema.tables import WITH_OUTBOX, Tables
from harness.store.audit import Action
from harness.store.inbox import load_message, loads
from harness.store.monitoring.activity import Activity
from harness.store.state import ALIVE

#: The suffixes under which a job's message is stored again: an ID conflict, a failed after-commit callback, an edit
#: and a tracked task's further run.
_SUFFIX = "(#[0-9a-f]{16}|#after-commit|~[0-9]+|~[0-9a-f]{16}-[0-9]+)*"


@dataclass(frozen=True, slots=True)
class Subject:
    """The jobs of a service to erase: those with an ID, those of a tenant, or those with both.

    `descendants` adds the jobs with these IDs that have no tenant.
    """

    service: str
    job_id: str | None = None
    tenant: str | None = None
    descendants: tuple[str, ...] = ()

    def sql(self) -> str:
        """Return the condition for a table with the columns `job_id` and `tenant`."""
        if self.descendants:
            return "(tenant = :tenant OR (tenant IS NULL AND job_id = ANY(:descendants)))"
        terms = ["tenant = :tenant"] if self.tenant is not None else []
        if self.job_id is not None:
            terms.append("starts_with(job_id, :stem) AND job_id ~ :pattern")
        return " AND ".join(terms)

    @property
    def values(self) -> dict[str, Any]:
        job_id = self.job_id or ""
        # An edit or a further run shortens a long ID before it adds its suffix.
        pattern = f"^({re.escape(job_id)}{_SUFFIX}|{re.escape(job_id[:200])}(?=~){_SUFFIX})$"
        values = {"service": self.service, "tenant": self.tenant, "stem": job_id[:200], "pattern": pattern}
        return values | {"descendants": list(self.descendants)}


class OnceOwner(NamedTuple):
    """A job that may have `once()` fences. A `consumer` of None stands for any."""

    consumer: str | None
    job_id: str
    is_finished: bool


class Erasure:
    """The statements that erase. Each returns what it has deleted, at most `limit` rows."""

    def __init__(self, tables: Tables) -> None:
        self._tables = tables
        self._letters = tables.dead_letters.fullname
        self._log = tables.audit_log.fullname
        self._messages = tables.audit_messages.fullname
        self._fences = tables.processed_jobs.fullname

    def may_delete_messages(self, session: Session) -> bool:
        """Return whether this role may delete from `audit_messages`."""
        return capabilities.has(session, self._tables.audit_messages, "DELETE")

    def count(self, session: Session, subject: Subject) -> dict[str, int]:
        """Count the subject's `dead_letters` and the `audit_messages` that retain them."""
        query = f"""SELECT
            (SELECT count(*) FROM {self._letters} WHERE service = :service AND {subject.sql()}) AS dead_letters,
            (SELECT count(*) FROM ({self._retained(subject)}) kept) AS audit_messages"""
        return dict(session.execute(text(query), subject.values).mappings().one())

    def has_records(self, session: Session, subject: Subject) -> bool:
        """Return whether any of the subject's jobs has left a row. The audit entry of an erasure has no consumer."""
        query = f"SELECT EXISTS (SELECT FROM ({self._known_jobs(subject)}) known WHERE consumer <> '')"
        if subject.tenant is None:
            own = "job_id = :job_id AND starts_with(consumer, :service || '/')"
            query += f" OR EXISTS (SELECT FROM {self._fences} WHERE {own})"
        return bool(session.scalar(text(query), subject.values | {"job_id": subject.job_id}))

    def find_waiting(self, session: Session, subject: Subject) -> list[int]:
        """Return the IDs of the subject's inbox and outbox rows."""
        query = f"SELECT id FROM {self._tables.inbox.fullname} WHERE {WITH_OUTBOX} AND {subject.sql()} ORDER BY id"
        return list(session.scalars(text(query), subject.values))

    def find_open(self, session: Session, subject: Subject) -> list[int]:
        """Return the IDs of the subject's open dead letters."""
        query = f"SELECT id FROM {self._letters} WHERE service = :service AND resolved_at IS NULL AND {subject.sql()}"
        return list(session.scalars(text(f"{query} ORDER BY id"), subject.values))

    def find_lost_runs(self, session: Session, subject: Subject) -> list[dict[str, Any]]:
        """Return the headers of tracked tasks, of any tenant, whose worker died and that are not dead letters yet."""
        table = self._tables.tracked_runs
        if not capabilities.has(session, table, "SELECT"):
            return []
        query = f"SELECT headers FROM {table.fullname} WHERE service = :service AND leased_until <= now()"
        query += "" if subject.job_id is None else " AND job_id ~ :pattern"
        return [loads(bytes(headers)) for headers in session.scalars(text(query), subject.values)]

    def find_edits(self, session: Session, subject: Subject) -> list[dict[str, Any]]:
        """Return the subject's `edited` audit entries."""
        query = f"""SELECT id, action, details FROM {self._log}
            WHERE service = :service AND action = '{Action.edited}' AND {subject.sql()} ORDER BY id"""
        return [dict(row) for row in session.execute(text(query), subject.values).mappings()]

    def delete_dead_letters(self, session: Session, subject: Subject, limit: int) -> Sequence[Row[Any]]:
        """Delete closed dead letters with their ordering positions, and return their keys and messages."""
        statement = f"""WITH deleted AS (
                DELETE FROM {self._letters} WHERE id = ANY(ARRAY(
                    SELECT id FROM {self._letters} WHERE service = :service AND resolved_at IS NOT NULL
                    AND {subject.sql()} LIMIT :limit FOR UPDATE
                )) RETURNING id AS letter_id, consumer, job_id, task, tenant, body, headers, properties, content_type,
                    content_encoding, queue
            ), places AS (
                DELETE FROM {self._tables.order_places.fullname} WHERE letter_id IN (SELECT letter_id FROM deleted)
            ) SELECT * FROM deleted"""
        return session.execute(text(statement), subject.values | {"limit": limit}).all()

    def find_messages(self, session: Session, subject: Subject, limit: int) -> list[int]:
        """Return the IDs of the subject's audit entries that retain a message."""
        query = f"SELECT id FROM ({self._retained(subject)}) kept ORDER BY id LIMIT :limit"
        return list(session.scalars(text(query), subject.values | {"limit": limit}))

    def find_expired_messages(
        self, session: Session, service: str, ttl: float, after: int, limit: int
    ) -> tuple[list[int], int | None]:
        """Return the service's messages older than `ttl` seconds among the next `limit`, and where to continue."""
        query = f"""
            SELECT a.id, a.service = :service AS is_own, a.at < now() - make_interval(secs => :ttl) AS is_old
            FROM (SELECT audit_id FROM {self._messages} WHERE audit_id > :after ORDER BY 1 LIMIT :limit) m
            CROSS JOIN LATERAL (SELECT id, service, at FROM {self._log} WHERE id = m.audit_id OFFSET 0) a ORDER BY id"""
        rows = session.execute(text(query), {"service": service, "ttl": ttl, "after": after, "limit": limit}).all()
        has_more = len(rows) == limit and rows[-1].is_old
        return [row.id for row in rows if row.is_own and row.is_old], rows[-1].id if has_more else None

    def delete_messages(self, session: Session, audit_ids: list[int], actor: str, reason: str) -> Sequence[Row[Any]]:
        """Delete retained messages and return them. Each gets the `erased` entry that verification looks for."""
        values = {"ids": audit_ids, "actor": actor, "reason": reason}
        # Lock first, so that concurrent runs do not both record an erasure.
        record = f"""
            INSERT INTO {self._log} (service, actor, action, letter_id, consumer, job_id, tenant, reason, details)
            SELECT service, :actor, '{Action.erased}', letter_id, consumer, job_id, tenant, :reason,
                jsonb_build_object('audit_id', id)
            FROM {self._log} WHERE id = ANY(ARRAY(SELECT audit_id FROM {self._messages} WHERE audit_id = ANY(:ids)))
            ORDER BY id"""
        session.execute(text("SELECT pg_advisory_xact_lock(hashtextextended(:name, 0))"), {"name": self._messages})
        session.execute(text(record), values)
        delete = f"""DELETE FROM {self._messages} m USING {self._log} a
            WHERE m.audit_id = ANY(:ids) AND a.id = m.audit_id
            RETURNING a.letter_id, a.consumer, a.job_id, m.body, m.headers"""
        return session.execute(text(delete), values).all()

    def clear_traces(self, session: Session, service: str, jobs: Sequence[Row[Any]]) -> None:
        """Clear what other tables hold of these erased dead letters or messages."""
        values = {"service": service, "letters": [job.letter_id for job in jobs]}
        values |= {"consumers": [job.consumer for job in jobs], "job_ids": [job.job_id for job in jobs]}
        keys = "(consumer, job_id) IN (SELECT * FROM unnest(CAST(:consumers AS text[]), CAST(:job_ids AS text[])))"
        self._clear(session, self._tables.cause_tenants, ("error_message",), "newest = ANY(:letters)", values)
        self._clear(session, self._tables.received, ("body", "headers"), f"service = :service AND {keys}", values)
        self._clear(session, self._tables.bulk_dead_letters, ("error",), "letter_id = ANY(:letters)", values)

    def clear_results(self, session: Session, subject: Subject) -> int:
        """Clear the results, checkpoints, progress messages and received bodies of finished jobs. Count the rows."""
        tables = self._tables
        values = subject.values | {"job_id": subject.job_id}
        cleared = 0
        known = f"(consumer, job_id) IN ({self._known_jobs(subject)})"
        for where in [known] if subject.tenant is not None else [known, "job_id = :job_id"]:
            finished = f"""starts_with(consumer, :service || '/') AND state IN ('done', 'dead') AND NOT EXISTS (
                SELECT FROM {self._letters} d WHERE d.resolved_at IS NULL
                AND (d.consumer, d.job_id) = (processed_jobs.consumer, processed_jobs.job_id)
            )"""
            cleared += self._clear(session, tables.processed_jobs, ("result",), f"{where} AND {finished}", values)
            cleared += self._clear(
                session, tables.received, ("body", "headers"), f"service = :service AND {where}", values
            )
        # The rows stay, because a cancellation that a running job has yet to see lives in them.
        for table, column in ((tables.job_outcomes, "result"), (tables.job_progress, "message")):
            cleared += self._clear(session, table, (column,), f"service = :service AND {subject.sql()}", values)
        if subject.job_id is None:
            causes = (
                f"tenant = :tenant AND cause_id IN (SELECT id FROM {tables.causes.fullname} WHERE service = :service)"
            )
            self._clear(session, tables.cause_tenants, ("error_message",), causes, values)
        return cleared

    def find_once_owners(self, session: Session, subject: Subject) -> list[OnceOwner]:
        """Return the subject's jobs as `once_fences` names them."""
        known = f"({self._known_jobs(subject)}) known"
        if subject.tenant is None:
            ids = f"SELECT job_id FROM {known} UNION SELECT :job_id"
            owners = f"""SELECT NULL, job_id FROM ({ids}) ids
                UNION SELECT consumer, job_id FROM {self._fences} WHERE job_id IN ({ids})"""
        else:  # another tenant's job of another task may have the same ID
            owners = f"""SELECT DISTINCT scope, job_id
                FROM {known}, unnest(ARRAY[replace(consumer, :tracked, :service || '/'), '']) scope"""
        query = f"""SELECT consumer, job_id, EXISTS (
                SELECT FROM {self._fences} f
                WHERE (f.job_id, f.consumer) = (o.job_id, o.consumer) AND f.state IN ('done', 'dead')
            ) AND NOT EXISTS (
                SELECT FROM {self._letters} d
                WHERE (d.job_id, d.consumer) = (o.job_id, o.consumer) AND resolved_at IS NULL
            ) FROM ({owners}) o (consumer, job_id)"""
        values = subject.values | {"job_id": subject.job_id, "tracked": tracked_consumer(subject.service, "")}
        return [OnceOwner(*row) for row in session.execute(text(query), values)]

    def delete_once_fences(self, session: Session, service: str, owners: list[OnceOwner]) -> int:
        """Delete the `once()` fences of jobs that can no longer run. Return the number of others, which must stay."""
        table = self._tables.once_fences.fullname
        matches = """f.service = :service AND EXISTS (
            SELECT FROM unnest(CAST(:consumers AS text[]), CAST(:job_ids AS text[])) o (consumer, job_id)
            WHERE o.job_id = f.job_id AND coalesce(o.consumer, f.consumer) = f.consumer
        )"""

        def bind(jobs: list[OnceOwner]) -> dict[str, Any]:
            consumers = [job.consumer for job in jobs]
            return {"service": service, "consumers": consumers, "job_ids": [job.job_id for job in jobs]}

        finished = [owner for owner in owners if owner.is_finished]
        session.execute(text(f"DELETE FROM {table} f WHERE {matches}"), bind(finished))
        return int(session.scalar(text(f"SELECT count(*) FROM {table} f WHERE {matches}"), bind(owners)) or 0)

    def delete_unique_keys(self, session: Session, subject: Subject) -> None:
        """Delete the unique keys that cancelled jobs have left for the next pruning."""
        table = self._tables.unique_jobs
        inbox = self._tables.inbox.fullname
        statement = f"""DELETE FROM {table.fullname} u WHERE (consumer, job_id) IN (
                SELECT consumer, job_id FROM {self._letters} WHERE service = :service AND {subject.sql()}
            ) AND NOT EXISTS (SELECT FROM {inbox} i WHERE (i.consumer, i.job_id) = (u.consumer, u.job_id))"""
        session.execute(text(statement), subject.values)

    def has_received_bodies(self, session: Session, service: str) -> bool:
        """Return whether the service retains the body of any received message."""
        table = self._tables.received
        query = f"SELECT EXISTS (SELECT FROM {table.fullname} WHERE service = :service AND body IS NOT NULL)"
        return bool(session.scalar(text(query), {"service": service}))

    def _clear(self, session: Session, table: Table, columns: Sequence[str], where: str, values: dict[str, Any]) -> int:
        statement = f"""WITH cleared AS (
                UPDATE {table.fullname} SET {", ".join(f"{name} = NULL" for name in columns)}
                WHERE {where} AND ({" OR ".join(f"{name} IS NOT NULL" for name in columns)}) RETURNING 1
            ) SELECT count(*) FROM cleared"""
        return int(session.scalar(text(statement), values) or 0)

    def _known_jobs(self, subject: Subject) -> str:
        """Return a query for the `consumer` and `job_id` of the subject's jobs, for tables that have no tenant."""
        own = f"service = :service AND {subject.sql()}"
        outcomes = self._tables.job_outcomes
        tables = [self._log, self._letters, outcomes.fullname]
        # An edited copy that has succeeded is named only in the entry of its edit.
        copies = f"SELECT consumer, details ->> 'job_id' FROM {self._log} WHERE action = '{Action.edited}' AND {own}"
        return " UNION ".join([*(f"SELECT consumer, job_id FROM {table} WHERE {own}" for table in tables), copies])

    def _retained(self, subject: Subject) -> str:
        return f"""SELECT id FROM {self._log} a WHERE service = :service AND action = '{Action.dead_lettered}'
            AND {subject.sql()} AND EXISTS (SELECT FROM {self._messages} WHERE audit_id = a.id)"""


def read_held(session: Session, scope: Scope) -> list[UnfinishedTask]:
    """Return the tasks that live workers hold, if their arguments are reported or they are certain to run later."""
    activity = Activity(scope.store.schema)
    tasks = load_held(activity.read_latest(session, scope.service, ALIVE) if activity.exists(session) else ())
    now = datetime.now(UTC)
    return [task for task in tasks if task.arguments or (task.eta or now) > now]


def forget_held(session: Session, scope: Scope) -> None:
    """Remove the lists of the workers that have stopped reporting, because no later report will replace them."""
    table = scope.store.tables.workers
    if capabilities.has(session, table, "SELECT, UPDATE"):
        update = f"""UPDATE {table.fullname} SET status = status || '{{"unfinished": {{}}}}'
            WHERE service = :service AND seen_at < now() - interval '{ALIVE} s' AND status -> 'unfinished' <> '{{}}'"""
        session.execute(text(update), {"service": scope.service})


class ErasedKeys:
    """Erases a subject's rows of `limit_keys`. It finds a key through a dead letter, or the job that last started."""

    def __init__(self, harness: Runtime, subject: Subject) -> None:
        self._harness = harness
        self._subject = subject
        self._keys = harness.store.get(LimitKeys)
        self._names = set[str]()

    def erase(self, session: Session, dead_letters: Iterable[Row[Any]]) -> None:
        """Delete the keys of these dead letters and of the subject's starts, unless other jobs are using them."""
        names = {name for row in dead_letters for name in self._build_names(row)}
        query = f"SELECT name FROM {self._keys.table.fullname} WHERE service = :service AND {self._subject.sql()}"
        names.update(session.scalars(text(query), self._subject.values))
        names = {name for name in names if ":" in name}  # a limit without a key holds no argument
        self._keys.delete_unused(session, self._subject.service, names)
        self._names |= names

    def _build_names(self, row: Row[Any]) -> Iterator[str]:
        spec = self._harness.jobs().get(row.task)
        if spec is not None and (step := spec.find_step(LimitsStep)) is not None:
            with suppress(Exception):  # then its worker could not build the key either
                arguments = spec.signature.validate(*decode_arguments(self._harness.app, load_message(row)))
                yield from (key.name for key in step.list_keys(arguments, row.tenant))

    def describe_remains(self, session: Session) -> Iterator[str]:
        """Describe the subject's keys that are still stored, and those that cannot be traced."""
        table = self._keys.table
        values = {"service": self._subject.service, "names": sorted(self._names)}
        keys = f"SELECT name FROM {table.fullname} WHERE service = :service"
        for name in session.scalars(text(f"{keys} AND name = ANY(:names) ORDER BY name"), values):
            yield f"The limit key {name!r}, which other jobs are using."
        overrides = f"""SELECT name, string_agg(id::text, ', ' ORDER BY id)
            FROM {self._harness.store.audit.table.fullname}, concat(details ->> 'limit', ':', details ->> 'key') name
            WHERE service = :service AND action IN ('{Action.limit_overridden}', '{Action.limit_reset}')
              AND name = ANY(:names) GROUP BY name ORDER BY name"""
        for name, ids in session.execute(text(overrides), values):
            yield f"The limit key {name!r}, in audit entries {ids} and in its override until that is reset."
        is_untraced = "job_id IS NULL"
        if session.scalar(text(f"{keys} AND strpos(name, ':') > 0 AND paid_at > now() AND {is_untraced}"), values):
            yield "Possibly keys of rate limits that were charged before the tables were upgraded, until they are idle."
