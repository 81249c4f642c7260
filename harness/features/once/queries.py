"""The fences that `harness.once()` writes in the application's transactions.

A fence's scope is the service, the consumer and the task ID. When a replay changes either, the fences are copied.
"""

import json
import re
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any, NamedTuple

from sqlalchemy import BigInteger, Connection, Row, bindparam, exists, select, text
from sqlalchemy.orm import Session

from harness.failures.reasons import tracked_consumer
from harness.schema import capabilities
from harness.schema.tables import IN_OUTBOX, OUTBOX_ID, TASK_ID_KEY, Tables, outbox_service
from harness.store.enqueue import Statement, with_texts
from harness.store.fence import Key
from harness.store.inbox import Arrival, dumps

#: A tracked task's second dead letter is stored and replayed under the task's ID plus the ID of its run.
_RUN_SUFFIX = re.compile(r"(?<=.)(~[0-9a-f]{16}-\d+)+$")
Begin = Callable[[], AbstractContextManager[Session]]


class OnceScope(NamedTuple):
    """The task whose fences these are. `consumer` is "" if only the ID is known."""

    service: str
    consumer: str
    job_id: str


class OnceRun(NamedTuple):
    """One attempt of the task in `scope`."""

    scope: OnceScope
    number: int
    #: A job's `Invocation` or a plain task's request. None outside a task, and in an eager one.
    attempt: object = None
    #: The plain task whose request that is.
    task: object = None
    #: The name of a task that this one has called as a function, and which is the caller of `once()`.
    callee: str = ""


class Retention(NamedTuple):
    """Seconds to keep fences: `ttl`, or `shorter` by consumer. An ID that can be used again must have none left."""

    ttl: float
    shorter: dict[str, float]

    def get_longest(self, consumers: Sequence[str]) -> float:
        return max(self.shorter.get(consumer, self.ttl) for consumer in consumers)

    def get_shortest(self) -> float:
        return min([self.ttl, *self.shorter.values()])


def get_scope(service: str, key: Key) -> OnceScope:
    """Return the scope of the job, tracked task or dead letter with this key."""
    tracked = tracked_consumer(service, "")
    consumer = f"{service}/{key.consumer.removeprefix(tracked)}" if key.consumer.startswith(tracked) else key.consumer
    return OnceScope(service, consumer, _RUN_SUFFIX.sub("", key.job_id))


class OnceFences:
    """Queries on `once_fences`."""

    def __init__(self, tables: Tables) -> None:
        self.table = tables.once_fences
        self._tables = tables
        name = self.table.fullname
        # The second query cannot see a concurrent writer's row, but only this run's own rows matter to it.
        self._insert = with_texts(
            f"""WITH new AS (
                INSERT INTO {name} (service, job_id, consumer, name, run)
                VALUES (:service, :job_id, :consumer, :name, :run) ON CONFLICT DO NOTHING RETURNING 1
            ) SELECT CASE WHEN EXISTS (SELECT FROM new) THEN 'new' WHEN :run = (
                SELECT run FROM {name}
                WHERE service = :service AND job_id = :job_id AND consumer = :consumer AND name = :name
            ) THEN 'repeated' ELSE 'known' END AS state""",
            *OnceScope._fields,
            "name",
        ).bindparams(bindparam("run", type_=BigInteger))

    def is_available(self, session: Session) -> bool:
        """Return whether this role may use the table."""
        return capabilities.has(session, self.table, "SELECT, INSERT, UPDATE, DELETE")

    def insert(self, scope: OnceScope, name: str, run: int) -> Statement:
        """Return the statement that writes a fence. Its `state` is new, known, or repeated if `run` wrote it."""
        return Statement(self._insert, scope._asdict() | {"name": name, "run": run})

    def has_any(self, connection: Connection, scope: OnceScope, names: list[str], run: int) -> bool:
        """Return whether the connection sees a fence that `run` has written under one of these names."""
        statement = text(f"""
            SELECT EXISTS (
                SELECT FROM {self.table.fullname} WHERE service = :service AND job_id = :job_id AND consumer = :consumer
                  AND name = ANY(CAST(:names AS text[])) AND run = :run
            )""")
        return bool(connection.scalar(statement, scope._asdict() | {"names": names, "run": run}))

    def shows_progress(self, session: Session, service: str, key: Key, run: int) -> bool:
        """Return whether a run has committed a fence."""
        t = self.table.c
        scope = get_scope(service, key)
        mine = (t.service == scope.service, t.job_id == scope.job_id, t.run == run)
        return self.is_available(session) and bool(session.scalar(select(exists().where(*mine))))

    def follow(self, session: Session, service: str, key: Key, to: Arrival) -> None:
        """Give a job that continues under another ID, consumer or service the fences that it has written so far."""
        old = get_scope(service, key)
        new = get_scope(to.service, Key(to.job_id, to.consumer))
        if old == new or not self.is_available(session):
            return
        statement = text(f"""
            INSERT INTO {self.table.fullname} (service, job_id, consumer, name, run)
            SELECT :new_service, :new_job_id, CASE consumer WHEN '' THEN '' ELSE :new_consumer END, name, run
            FROM {self.table.fullname} WHERE service = :service AND job_id = :job_id AND consumer IN (:consumer, '')
            ON CONFLICT DO NOTHING""")
        session.execute(statement, old._asdict() | {f"new_{name}": value for name, value in new._asdict().items()})

    def renew_running(self, session: Session, service: str, home: Begin | None = None) -> None:
        """Restart the retention of the plain tasks that are running. One that succeeds leaves no record of its end.

        `home` is as for `find_expired`.
        """
        runs = self._tables.tracked_runs.c
        with home() if home else nullcontext(session) as own:
            running = [*own.scalars(select(runs.job_id).distinct().where(runs.service == service))]
        if running:
            self._renew(session, service, running)

    def find_expired(
        self, session: Session, service: str, retention: Retention, after: str, limit: int, home: Begin | None = None
    ) -> tuple[list[str], str | None]:
        """Among the next `limit` tasks that have an old fence, return those that ended longer ago than their retention.

        Also return the ID to continue from, or None at the end. If `session` belongs to one of `once_databases`, `home`
        begins a transaction in the harness's own database, which alone knows whether a task has ended.
        """
        # An age rather than a time, because the two databases may have different clocks.
        statement = text(f"""
            SELECT job_id, age, consumers FROM (
                SELECT DISTINCT job_id FROM {self.table.fullname} WHERE service = :service AND job_id > :after
                  AND created_at < now() - make_interval(secs => :shortest) ORDER BY job_id LIMIT :limit
            ) aged CROSS JOIN LATERAL (
                SELECT extract(epoch FROM now() - max(created_at))::float8 AS age,
                    array_agg(DISTINCT consumer) AS consumers
                FROM {self.table.fullname} WHERE service = :service AND job_id = aged.job_id
            ) whole ORDER BY job_id""")
        values = {"service": service, "after": after, "shortest": retention.get_shortest(), "limit": limit}
        tasks = session.execute(statement, values).all()
        if not tasks:
            return [], None
        with home() if home else nullcontext(session) as own:
            judged = self._judge(own, service, retention, tasks)
            expired = [row.job_id for row in judged if row.has_expired]
            waiting = self._find_in_outbox(own, service, expired) if expired else set()
        # As in `renew_running`, for the tasks that have started since or that wait.
        if unfinished := [row.job_id for row in judged if row.is_running or row.job_id in waiting]:
            self._renew(session, service, unfinished)
        last = tasks[-1].job_id if len(tasks) == limit else None
        return [job_id for job_id in expired if job_id not in waiting], last

    def _judge(
        self, session: Session, service: str, retention: Retention, tasks: Sequence[Row[Any]]
    ) -> Sequence[Row[Any]]:
        """Return the `job_id`, `is_running` and `has_expired` of each task."""
        tables = self._tables
        # Subqueries, because joins could make the planner scan whole tables.
        statement = text(f"""
            WITH part AS MATERIALIZED (
                SELECT job_id, now() - make_interval(secs => age) AS newest, consumers,
                    now() - make_interval(secs => kept) AS cutoff,
                    job_id IN (SELECT job_id FROM {tables.tracked_runs.fullname} WHERE service = :service) AS is_running
                FROM json_to_recordset(CAST(:tasks AS json))
                    AS t (job_id text, age float8, consumers text[], kept float8)
            )
            SELECT job_id, is_running, NOT is_running AND newest < cutoff AND (
                SELECT 1 FROM {self.table.fullname} o
                WHERE o.service = :service AND o.job_id = part.job_id AND o.created_at > cutoff LIMIT 1
            ) IS NULL AND (
                SELECT 1 FROM {tables.processed_jobs.fullname} f
                WHERE f.job_id = part.job_id AND starts_with(f.consumer, :service || '/')
                  AND (f.state IN ('waiting', 'claimed') OR f.processed_at > cutoff) LIMIT 1
            ) IS NULL AND (
                SELECT 1 FROM unnest(consumers) AS own, {tables.inbox.fullname} i WHERE i.job_id = part.job_id
                  AND i.consumer IN (own, :tracked || substr(own, length(:service) + 2)) LIMIT 1
            ) IS NULL AND (
                SELECT 1 FROM {tables.dead_letters.fullname} d
                WHERE d.service = :service AND coalesce(d.resolved_at > cutoff, true) AND (
                    d.job_id = part.job_id
                    OR (d.job_id ~>=~ (left(part.job_id, 200) || '~')
                        AND d.job_id ~<~ (left(part.job_id, 200) || chr(127)))
                ) LIMIT 1
            ) IS NULL AS has_expired
            FROM part""")
        records = [task._asdict() | {"kept": retention.get_longest(task.consumers)} for task in tasks]
        values = {"service": service, "tracked": tracked_consumer(service, "")}
        return session.execute(statement, values | {"tasks": json.dumps(records, ensure_ascii=False)}).all()

    def _find_in_outbox(self, session: Session, service: str, job_ids: list[str]) -> set[str]:
        """Return the tasks whose next run waits in the outbox, as during a pause."""
        statement = text(f"""
            SELECT task_id FROM unnest(CAST(:job_ids AS text[]), CAST(:headers AS bytea[])) AS wanted (task_id, header)
            WHERE :outbox = ANY(ARRAY(
                SELECT service FROM {self._tables.inbox.fullname}
                WHERE {IN_OUTBOX} AND {OUTBOX_ID} = {TASK_ID_KEY.format("header")}
            ))""")
        headers = [dumps({"id": job_id})[1:-1] for job_id in job_ids]
        values = {"outbox": outbox_service(service), "job_ids": job_ids, "headers": headers}
        return set(session.scalars(statement, values))

    def _renew(self, session: Session, service: str, job_ids: list[str]) -> None:
        name = self.table.fullname
        statement = text(f"""
            UPDATE {name} SET created_at = now() WHERE ctid = ANY(ARRAY(
                SELECT (SELECT ctid FROM {name} WHERE service = :service AND job_id = task_id LIMIT 1)
                FROM unnest(CAST(:job_ids AS text[])) AS task_id
            ))""")
        session.execute(statement, {"service": service, "job_ids": job_ids})

    def delete(self, session: Session, service: str, job_ids: list[str], limit: int) -> int:
        """Delete up to `limit` fences of these tasks, except any written today, and return their number."""
        name = self.table.fullname
        statement = text(f"""
            WITH gone AS (DELETE FROM {name} WHERE ctid = ANY(ARRAY(
                SELECT ctid FROM {name} WHERE service = :service AND job_id = ANY(:job_ids)
                  AND created_at < now() - interval '1 day' LIMIT :limit FOR UPDATE SKIP LOCKED
            )) RETURNING 1) SELECT count(*) FROM gone""")
        values = {"service": service, "job_ids": job_ids, "limit": limit}
        return int(session.execute(statement, values).scalar_one())
