"""Find the tasks that have not finished: in the workers' reports, in the inbox and in samples of the queues."""

import json
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from functools import cached_property, partial
from typing import Annotated, Any, NamedTuple

from pydantic import Field

from harness.arguments.message import Message
from harness.brokers.messages import is_redis
from harness.brokers.outbox import EVENT
from harness.brokers.postgresql import is_postgresql
from harness.core.task_names import matches
from harness.core.text import pluralize
from harness.features.history.describe import Describer
from harness.features.history.search import Search
from harness.features.history.values import may_be_prefix
from harness.ops.access.identity import Permission
from harness.ops.access.scope import Collaborator
from harness.ops.jobs.running import SNAPSHOT_AGE, RunningJobs, find_recent_runs, read_last_reported
from harness.ops.jobs.runs import RunRecord
from harness.ops.jobs.system import System
from harness.ops.jobs.workers import Workers
from harness.outcomes.state import STATES, TIMED, WAIT_NAMES
from harness.runtime import is_job
from harness.schema.tables import outbox_service
from harness.store.state import ALIVE
from harness.store.waiting import JobFilter
from harness.worker.reporting.queues import SAMPLE_SIZE, QueueStats, sample_queue, search_queues
from harness.worker.reporting.unfinished import MAX_BODY_BYTES, describe_message

#: The states in which a worker holds a task that it has not started.
HELD = ("prefetched", "retrying", "scheduled")
#: Maximum number of queues that are sampled for one page, deepest first.
MAX_SAMPLED = 5
#: How long before its retry was sent an attempt may seem to have ended, by another machine's clock.
CLOCK_SKEW = timedelta(minutes=1)


@dataclass(frozen=True, slots=True)
class UnfinishedTask:
    """A task that is `running`, `prefetched`, `queued`, `scheduled`, `retrying`, `held` or `stuck`.

    `since` is when it started or else was sent, and `ahead` the number of messages before it in a Redis queue. Unknown
    fields are null, and so are the IDs without `view_payload`. `arguments` follow the settings of the history.
    `last_reported_at` is set only if its worker has gone silent. The task was in this state then.
    """

    job_id: str | None
    task: str
    state: str
    seen_at: Annotated[datetime, Field(exclude=True)]
    attempt: int | None = None
    queue: str | None = None
    tenant: str | None = None
    worker: str | None = None
    since: datetime | None = None
    eta: datetime | None = None
    ahead: int | None = None
    parent_id: str | None = None
    root_id: str | None = None
    arguments: dict[str, Any] | None = None
    last_reported_at: datetime | None = None
    links: Annotated[Sequence[str], Field(exclude=True)] = ()
    steps: Annotated[Sequence[Sequence[str]], Field(exclude=True)] = ()

    @classmethod
    def load(cls, facts: dict[str, Any], state: str, seen_at: datetime, worker: str | None = None) -> UnfinishedTask:
        """Build the value from the result of `describe_message`."""
        since, eta = (datetime.fromtimestamp(facts[name], UTC) if name in facts else None for name in ("sent", "eta"))
        known = {name: value for name, value in facts.items() if name in cls.__slots__}
        values: dict[str, Any] = {"job_id": None, **known, "since": since, "eta": eta}
        return cls(**values, state=state, seen_at=seen_at, worker=worker)

    @property
    def place(self) -> str:
        """Say where it is: `running on celery@a`. The caller adds `last_reported_at`, in its own format."""
        if self.last_reported_at is not None:
            return f"{self.state}, last reported on {self.worker}"
        if self.worker is not None:
            return f"{self.state} on {self.worker}"
        behind = "" if self.ahead is None else f", behind {pluralize(self.ahead, 'message')}"
        return f"{self.state} in {self.queue}{behind}"

    def has_ended(self, runs: Iterable[RunRecord]) -> bool:
        """Return whether one of the recorded `runs` is this very attempt, so that its report is out of date."""
        after = max(self.seen_at - SNAPSHOT_AGE, self.since or self.seen_at - SNAPSHOT_AGE)
        return self.worker is not None and any(
            (run.job_id, run.task) == (self.job_id, self.task)
            and run.attempt >= (self.attempt or run.attempt + 1)
            and run.finished_at > after
            for run in runs
        )


class Count(NamedTuple):
    """A number of tasks. Unless it `is_exact`, there may be more."""

    tasks: int
    is_exact: bool

    def __str__(self) -> str:
        if self.is_exact:
            return f"{self.tasks:,}"
        return f"{self.tasks:,}+" if self.tasks else "unknown"


class QueueSample(NamedTuple):
    """A queue, and some of the messages that wait in it. `tasks` is None if they cannot be read."""

    queue: QueueStats
    tasks: list[UnfinishedTask] | None


class UnfinishedTasks(Collaborator):
    """Query unfinished tasks. Their data level is unknown, so an identity with limited clearance sees none.

    The results include arguments. A caller that shows them passes the tasks to `audit`.
    """

    #: Whether the last `find_queued` missed messages because Redis was too slow or unavailable.
    is_search_interrupted = False

    def with_payload(self) -> UnfinishedTasks:
        """Return a reader of the tasks whose IDs and arguments are visible. It shares this one's reports."""
        reader = UnfinishedTasks(self.scope.narrowed(Permission.view_payload))
        reader._reports = self._reports
        return reader

    def list_held(self) -> list[UnfinishedTask]:
        """Return the tasks that workers hold and list, next due first."""
        tasks = [*self._live_held, *self._last_held]
        return self._select(sorted(tasks, key=lambda task: task.eta or task.since or task.seen_at))

    def count_held(self, *, with_silent: bool = False) -> dict[str, Count]:
        """Count the tasks that workers hold, by state. What a silent worker holds is unknown.

        `with_silent` adds what a silent worker listed, but not its other tasks, which may have moved on unnoticed.
        """
        live = [report for report in self._reports if report["age"] <= ALIVE]
        silent = [report["unfinished"] for report in self._reports if report["age"] > ALIVE and "unfinished" in report]
        is_known = self.scope.sees_all_levels and not any(report["is_name_shared"] for report in live)
        listed = [task for task in self.list_held() if with_silent or not task.last_reported_at]
        counts = {}
        for state in HELD:
            parts = [report["unfinished"][state] for report in live if state in report.get("unfinished", ())]
            unlisted = sum(part["total"] - len(part["tasks"]) for part in parts)
            is_exact = is_known and all(
                with_silent and state in each and each[state]["total"] <= len(each[state]["tasks"]) for each in silent
            )
            count = sum(task.state == state for task in listed)
            if self.scope.sees_everything:
                counts[state] = Count(count + unlisted, is_exact)
            else:
                counts[state] = Count(count, is_exact and unlisted <= 0)
        return counts

    def list_running(self) -> list[UnfinishedTask]:
        """Return what `RunningJobs` finds, with the details that the workers have reported."""
        details = {
            (facts["job_id"], facts["task"], report["name"]): (facts, report["seen_at"])
            for report in self._reports
            for facts in report.get("unfinished", {}).get("running", {}).get("tasks", ())
        }
        tasks = []
        for run in RunningJobs(self.scope).find(with_silent=True):
            known = {"job_id": run.job_id, "task": run.task, "tenant": run.tenant, "queue": run.queue}
            facts, seen_at = details.get((run.job_id, run.task, run.worker), (known, datetime.now(UTC)))
            task = UnfinishedTask.load(facts, "running", run.last_reported_at or seen_at, run.worker)
            tasks.append(replace(task, since=run.started_at, last_reported_at=run.last_reported_at))
        return self._select(tasks)

    def count_running(self) -> Count:
        """Count the running tasks, including those that a large pool does not list."""
        reports = [report for report in self._reports if report["age"] <= ALIVE]
        unlisted = sum(max(0, report.get("busy", 0) - len(report["running"])) for report in reports)
        return Count(len(RunningJobs(self.scope).find(with_silent=True)), not unlisted)

    def list_stored(self, row_ids: Collection[int]) -> list[UnfinishedTask]:
        """Return the tasks of these inbox rows, with the arguments that the history would record."""
        return self._select(self._read_inbox(JobFilter(row_ids=tuple(row_ids)))) if row_ids else []

    def find_error_types(self, retries: Sequence[UnfinishedTask]) -> dict[tuple[str | None, str], str | None]:
        """Return the class of the exception before each retry, by ID and task, as far as the history has it."""
        job_ids = frozenset(task.job_id for task in retries if task.job_id)
        if not job_ids:
            return {}
        since = min(task.since or task.seen_at for task in retries) - CLOCK_SKEW
        runs = self.scope.cached(partial(find_recent_runs, self.scope, job_ids, since), "retried", job_ids)
        return {key: run.error_type for key, run in runs.items()}

    def sample_queues(self, name: str | None = None) -> list[QueueSample]:
        """Read some messages of the deepest queues, or of one. Empty unless the identity sees everything."""
        if not self.scope.sees_everything:
            return []
        queues = [queue for queue in self.measure_queues() if queue.depth != 0 and name in (None, queue.name)]
        samples = []
        for index, queue in enumerate(sorted(queues, key=lambda queue: -(queue.depth or 0))):
            read = partial(self._sample, queue.name)
            tasks = self.scope.cached(read, "sample", queue.name) if queue.depth and index < MAX_SAMPLED else None
            samples.append(QueueSample(queue, tasks and self._select(tasks)))
        return samples

    def list_all(self, job_ids: Collection[str] = ()) -> list[UnfinishedTask]:
        """Return every task that can be seen at a bounded cost, and the stored ones among `job_ids`."""
        tasks = [*self.list_running(), *self.list_held()]
        if job_ids:
            tasks += self._select(self._read_inbox(JobFilter(job_ids=tuple(job_ids))))
        if is_postgresql(self.harness.app.conf):
            tasks += self._select(self.scope.cached(partial(self._read_inbox, JobFilter(TIMED)), "timed sample"))
        tasks += [task for sample in self.sample_queues() for task in sample.tasks or ()]
        distinct: dict[Any, UnfinishedTask] = {}
        for task in tasks:
            distinct.setdefault((task.job_id, task.task), task)
        return [task for task in distinct.values() if task.job_id is not None]

    def find_queued(self, job_id: str) -> list[UnfinishedTask]:
        """Look for an ID in the Redis queues, much further than a sample does."""
        if not self.scope.sees_everything or is_postgresql(self.harness.app.conf):
            return []
        # These depths are cached, so any queue may have the task by now. The search measures them again.
        can_search = is_redis(self.harness.app.conf)
        self.is_search_interrupted = False
        if not (names := [queue.name for queue in self.measure_queues() if can_search or queue.depth]):
            return []
        search = self.scope.cached(partial(search_queues, self.harness, names, job_id), "queued", job_id)
        self.is_search_interrupted = search.is_interrupted
        found = search.found
        return self._select([replace(self._load(found.message, "queued"), ahead=found.ahead)] if found else [])

    def search(self, words: str) -> list[UnfinishedTask]:
        """Return those of `list_all` that the same words would find in the history."""
        tasks = self.with_payload().list_all()
        search = Search.parse(words)
        prefixes = (words, words.lower()) if may_be_prefix(words) else ()
        return [
            task
            for task in tasks
            if str(task.job_id).startswith(prefixes) or search.matches(task.arguments, str(task.job_id), task.task)
        ]

    def list_unseen(self) -> list[str]:
        """Name the unfinished tasks that a search cannot read."""
        has_broker = not is_postgresql(self.harness.app.conf)
        if not self.scope.sees_everything:
            return ["tasks that workers hold without listing them", *["the messages in the broker"] * has_broker]
        counts = self.count_held(with_silent=True).values()
        parts = [] if all(count.is_exact for count in counts) else ["what silent, older or same-named workers hold"]
        running = [report.get("unfinished", {}).get("running") for report in self._reports if report["age"] <= ALIVE]
        unlisted = sum(each["total"] - len(each["tasks"]) for each in running if each)
        if (unlisted := unlisted + sum(count.tasks for count in counts) - len(self.list_held())) > 0:
            parts.append(f"{pluralize(unlisted, 'task')} in workers")
        for queue, tasks in self.sample_queues() if has_broker else ():
            if queue.depth is None or queue.depth > len(tasks or ()):
                unread = "the messages" if queue.depth is None else pluralize(queue.depth - len(tasks or ()), "message")
                parts.append(f"{unread} in the queue {queue.name}")
        if self.scope.cached(self._has_unknown_tasks, "unknown tasks"):
            parts.append("the arguments of tasks that this app does not define, which are masked")
        if not self.harness.settings.history:
            parts.append("the arguments of tasks that PostgreSQL does not hold, which need the history")
        return parts

    def _has_unknown_tasks(self) -> bool:
        with self.scope.begin() as session:
            routes = self.store.waiting.list_queues(session, [self.service, outbox_service(self.service)])
        return any(route.task != EVENT and route.task not in self.harness.app.tasks for route in routes)

    def audit(self, tasks: Iterable[UnfinishedTask]) -> None:
        """Record that the arguments of these tasks were read."""
        if read := [(task.tenant, task.job_id) for task in tasks if task.arguments]:
            with self.scope.begin() as session:
                self.scope.audit_list(session, "job_ids", read)

    @cached_property
    def _reports(self) -> list[dict[str, Any]]:
        return Workers(self.scope).read_reports()

    @cached_property
    def _live_held(self) -> list[UnfinishedTask]:
        return load_held(report for report in self._reports if report["age"] <= ALIVE)

    @cached_property
    def _last_held(self) -> list[UnfinishedTask]:
        """The tasks that silent workers held. On `harness://` those tasks still have their rows, which say more."""
        if is_postgresql(self.harness.app.conf):
            return []
        if not (tasks := self.scope.cached(partial(read_last_reported, self.scope), "last reported")):
            return []
        # The result may be cached from before a worker's return.
        newer = {(task.job_id, task.task) for task in self._live_held}
        newer |= {(run.job_id, run.task) for run in RunningJobs(self.scope).find(with_silent=True)}
        return [
            replace(
                UnfinishedTask.load(task.facts, task.state, task.seen_at, task.worker), last_reported_at=task.seen_at
            )
            for task in tasks
            if task.state in HELD and task.key not in newer
        ]

    @cached_property
    def _describer(self) -> Describer:
        return Describer(self.harness)

    def measure_queues(self) -> list[QueueStats]:
        """Return the depth of each queue that the app or a worker knows. Requires `platform`."""
        return System(self.scope).queues({name for report in self._reports for name in report["queues"]})

    def _sample(self, queue: str) -> list[UnfinishedTask] | None:
        if is_postgresql(self.harness.app.conf):
            return self._read_inbox(JobFilter(STATES["queued"][:1], queue=queue))
        messages = sample_queue(self.harness, queue)
        return None if messages is None else [self._load(message, "queued") for message in messages]

    def _read_inbox(self, which: JobFilter) -> list[UnfinishedTask]:
        which = replace(which, tenants=self.scope.tenants)
        with self.scope.begin() as session:
            rows = self.store.waiting.find_messages(session, self.service, which, limit=SAMPLE_SIZE)
        return [
            replace(
                self._load(row.message, WAIT_NAMES[row.kind].group),
                job_id=row.job_id,
                task=row.task,
                tenant=row.tenant,
                attempt=row.attempts + 1,
                since=row.created_at,
            )
            for row in rows
        ]

    def _load(self, message: Message, state: str) -> UnfinishedTask:
        payload = None
        with suppress(ValueError, RecursionError):  # no other deserializer is used, because it could be pickle
            payload = json.loads(message.body) if len(message.body) <= MAX_BODY_BYTES else None
        task = self.harness.app.tasks.get(name := str(message.headers.get("task")))
        is_recorded = is_job(task) or (task and matches(name, self.harness.settings.track))
        facts = describe_message(message, payload, self._describer.show_arguments if is_recorded else None)
        return UnfinishedTask.load(facts, state, datetime.now(UTC))

    def _select(self, tasks: Iterable[UnfinishedTask]) -> list[UnfinishedTask]:
        scope = self.scope
        return [
            task if scope.may(Permission.view_payload, task.tenant) else _hide_payload(task)
            for task in (tasks if scope.sees_all_levels else ())
            if all(scope.may(permission, task.tenant) for permission in scope.permissions)
        ]


def load_held(reports: Iterable[dict[str, Any]]) -> list[UnfinishedTask]:
    """Return the tasks that these workers' reports list as held."""
    return [
        UnfinishedTask.load(facts, state, report["seen_at"], report["name"])
        for report in reports
        for state in HELD
        for facts in report.get("unfinished", {}).get(state, {}).get("tasks", ())
    ]


def _hide_payload(task: UnfinishedTask) -> UnfinishedTask:
    """Return a task without its IDs and arguments."""
    return replace(task, job_id=None, parent_id=None, root_id=None, arguments=None, links=(), steps=())
