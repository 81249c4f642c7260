"""The stored state of jobs, and assertions about it."""

import re
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

from sqlalchemy import ColumnElement, Table, func, literal, select
from sqlalchemy.orm import Session

from harness.core.job_ids import JobId, normalize_id
from harness.failures.failure import Reason
from harness.outcomes.state import CurrentState, JobState
from harness.store.dead_letters import DeadLetter
from harness.store.fence import FenceState, Key
from harness.store.inbox import InboxRow
from harness.store.state import Classifier, load_state
from harness.store.store import Store
from harness.testing.sent import Sent

#: The state of a job that has no rows.
_UNKNOWN = CurrentState(JobState.waiting, datetime.min.replace(tzinfo=UTC))


@dataclass(frozen=True)
class JobRows:
    """The stored state of one job.

    Attributes:
        state: The fence's state: "done", "waiting", "dead", "claimed" or None.
        row: The inbox row, which is due in `due_in` seconds.
        letter: The newest dead letter.
        current: The job's state, as `status()` and the console classify it.
    """

    job_id: str
    consumer: str
    state: str | None
    row: InboxRow | None
    due_in: float
    letter: DeadLetter | None
    current: CurrentState = _UNKNOWN

    @property
    def ended(self) -> bool:
        """Whether the job is done or dead and has no inbox row."""
        # A cancelled job has not ended until its worker has written the dead letter.
        has_outcome = self.state in (FenceState.DONE, FenceState.DEAD)
        return self.current.state not in (JobState.waiting, JobState.running) and has_outcome and self.row is None

    @property
    def deferred(self) -> bool:
        """Whether the job is waiting for a retry, a replay or its ETA."""
        return self.row is not None and not self.enqueued and not self.current.is_claimed

    @property
    def enqueued(self) -> bool:
        """Whether the job is in the inbox and has not been attempted."""
        return self.row is not None and is_enqueued(self.row)

    @property
    def error(self) -> str:
        """The last failure as `type: message`, or an empty string."""
        failures = self.row.failures if self.row else self.letter.failures if self.letter else []
        return f"{failures[-1]['error_type']}: {failures[-1]['message']}" if failures else ""

    @property
    def attempts(self) -> int:
        """The number of attempts of a waiting or dead job. Completed jobs report 0."""
        return self.row.attempts if self.row else self.letter.attempts if self.letter else 0

    def __str__(self) -> str:
        tries = f"{self.attempts} {'attempt' if self.attempts == 1 else 'attempts'}"
        last = f", last error {self.error}" if self.error else ""
        if self.enqueued:
            text = f"enqueued, due in {self.due_in:.1f} s, not attempted yet"
        elif self.row is not None and self.current.is_claimed:
            text = f"claimed, for {self.due_in:.1f} s at most"
        elif self.row is not None:
            text = f"deferred, due in {self.due_in:.1f} s, {tries} used{last}"
        elif self.letter is not None and self.letter.resolved_at is None:
            text = f"dead ({self.letter.reason}) after {tries}{last}; dead letter {self.letter.id}"
        else:
            text = self.state or "no fence"
        return f"{self.job_id!r} of {self.consumer}: {text}"


def is_enqueued(row: InboxRow) -> bool:
    """Return whether a producer wrote the row, as opposed to a retry or replay."""
    return not (row.generation or row.attempts or row.failures or row.letter_id)


def job_rows(
    session: Session, schema: str, service: str, *, job_id: JobId | None = None, mine: bool = False
) -> list[JobRows]:
    """Return a service's jobs. With `mine`, only those that this transaction has touched."""
    store = Store.of(schema)
    fences = store.tables.processed_jobs
    inbox = store.tables.inbox
    dead_letters = store.tables.dead_letters
    # Rows written by this transaction have its start time, and inbox rows also have its transaction ID.
    found: dict[Key, str | None] = {}
    for row in session.execute(
        select(fences.c.job_id, fences.c.consumer, fences.c.state)
        .where(func.starts_with(fences.c.consumer, f"{service}/"), *_filter_by_id(fences, job_id))
        .where(*((fences.c.processed_at == func.now(),) if mine else ()))
        .order_by(literal(1))
    ):
        found[Key(row.job_id, row.consumer)] = row.state
    for table, own in (
        (inbox, inbox.c.xid == func.pg_current_xact_id()),
        (dead_letters, dead_letters.c.updated_at == func.now()),
    ):
        keys = select(table.c.job_id, table.c.consumer).where(table.c.service == service, *_filter_by_id(table, job_id))
        for job, consumer in session.execute(keys.where(own) if mine else keys):
            key = Key(job, consumer)
            if key not in found:
                fence = store.fence.get(session, key)
                found[key] = None if fence is None else str(fence.state)
    return [_rows(session, store, service, key, state) for key, state in found.items()]


def _filter_by_id(table: Table, job_id: JobId | None) -> tuple[ColumnElement[bool], ...]:
    return () if job_id is None else (table.c.job_id == normalize_id(job_id),)


def _rows(session: Session, store: Store, service: str, key: Key, state: str | None) -> JobRows:
    dead_letters = store.tables.dead_letters
    row = store.inbox.find(session, key)
    newest = session.execute(
        select(dead_letters.c.id)
        .where(dead_letters.c.consumer == key.consumer, dead_letters.c.job_id == key.job_id)
        .order_by(dead_letters.c.id.desc())
        .limit(1)
    ).scalar()
    letter = None if newest is None else store.dead_letters.get(session, service, newest)
    now = session.scalar(select(func.now()))
    due_in = 0.0 if row is None or now is None else max(0.0, (row.available_at - now).total_seconds())
    read = Classifier.of(session, store.tables).read(service, [key.job_id])
    states = (load_state(each) for each in session.execute(read.sql, read.values) if each.consumer == key.consumer)
    return JobRows(key.job_id, key.consumer, state, row, due_in, letter, next(states, _UNKNOWN))


#: An exact exception type (subclasses do not match), or a substring of `type: message`.
Error = type[BaseException] | str


class Assertions(ABC):
    """Assertions about jobs. `job` is a job or a task name, and None matches any job."""

    @property
    @abstractmethod
    def sent(self) -> Sequence[Sent]:
        """The sent jobs and tasks."""

    @abstractmethod
    def rows(self) -> Sequence[JobRows]:
        """Return the stored state of each job."""

    def assert_enqueued(
        self,
        job: Any = None,
        /,
        *,
        args: Sequence[Any] | None = None,
        kwargs: dict[str, Any] | None = None,
        job_id: JobId | None = None,
        queue: str | None = None,
        times: int | None = None,
    ) -> Sent:
        """Assert that a task was sent or enqueued.

        Args:
            job: A task or its name. None matches any.
            args: The expected positional arguments.
            kwargs: A subset of the expected keyword arguments.
            job_id: The expected task ID.
            queue: The expected queue.
            times: The exact number of matches. By default, at least one.

        Returns:
            The last matching message.

        Raises:
            AssertionError: The number of matches is wrong. The error lists the sent messages.
        """
        __tracebackhide__ = True
        matches = [
            one
            for one in self.sent
            if _named(job, one.task)
            and one.carries(args, kwargs)
            and normalize_id(job_id) in (None, one.job_id)
            and queue in (None, one.queue)
        ]
        if (len(matches) != times) if times is not None else not matches:
            text = _format_conditions(args=args, kwargs=kwargs, job_id=job_id, queue=queue)
            wanted = (
                "was not sent"
                if times is None
                else f"was sent {_format_times(len(matches))}, not {_format_times(times)}"
            )
            raise AssertionError(f"{_name(job)}{text} {wanted}. {_format_list('Sent messages', self.sent)}")
        return matches[-1] if matches else _NOTHING

    def assert_not_enqueued(self, job: Any = None, /) -> None:
        """Assert that a task was neither sent nor enqueued.

        Args:
            job: A task or its name. None matches any.

        Raises:
            AssertionError: A message matches.
        """
        __tracebackhide__ = True
        matches = [one for one in self.sent if _named(job, one.task)]
        if matches:
            raise AssertionError(f"{_name(job)} was sent. {_format_list('Sent messages', matches)}")

    def assert_deferred(
        self,
        job: Any = None,
        /,
        *,
        job_id: JobId | None = None,
        delay: float | tuple[float, float] | None = None,
        attempts: int | None = None,
        error: Error | None = None,
    ) -> InboxRow:
        """Assert that a job is waiting for a retry or its ETA.

        Args:
            job: A job or its name. None matches any.
            job_id: The job's ID.
            delay: Seconds until it is due, or a (minimum, maximum) pair.
            attempts: The number of attempts so far.
            error: The last error's exact type, or part of its text.

        Returns:
            The job's inbox row.

        Raises:
            AssertionError: No job matches. The error lists the stored jobs.
        """
        __tracebackhide__ = True
        low, high = (delay, delay) if not isinstance(delay, tuple) else delay
        for found in self._find_rows(job, job_id):
            if (
                found.row is not None
                and found.deferred
                and (low is None or high is None or low - 0.01 <= found.due_in <= high + 0.01)
                and attempts in (None, found.attempts)
                and _is_error(found, error)
            ):
                return found.row
        text = _format_conditions(job_id=job_id, delay=delay, attempts=attempts, error=error)
        raise AssertionError(f"{_name(job)}{text} is not deferred. " + _format_list("Stored jobs", self.rows()))

    def assert_dead(
        self,
        job: Any = None,
        /,
        *,
        job_id: JobId | None = None,
        reason: Reason | str | None = None,
        attempts: int | None = None,
        error: Error | None = None,
    ) -> DeadLetter:
        """Assert that a job has an open dead letter.

        Args:
            job: A job or its name. None matches any.
            job_id: The job's ID.
            reason: The dead letter's reason.
            attempts: The number of attempts made.
            error: The last error's exact type, or part of its text.

        Returns:
            The dead letter.

        Raises:
            AssertionError: No job matches. The error lists the stored jobs.
        """
        __tracebackhide__ = True
        for found in self._find_rows(job, job_id):
            letter = found.letter
            if (
                letter is not None
                and letter.resolved_at is None
                and found.row is None
                and reason in (None, letter.reason)
                and attempts in (None, letter.attempts)
                and _is_error(found, error)
            ):
                return letter
        text = _format_conditions(job_id=job_id, reason=reason, attempts=attempts, error=error)
        raise AssertionError(f"{_name(job)}{text} is not a dead letter. {_format_list('Stored jobs', self.rows())}")

    def assert_done(self, job: Any = None, /, *, job_id: JobId | None = None) -> None:
        """Assert that a job has completed.

        Args:
            job: A job or its name. None matches any.
            job_id: The job's ID.

        Raises:
            AssertionError: No job matches. The error lists the stored jobs.
        """
        __tracebackhide__ = True
        if not any(found.ended and found.current.state is JobState.done for found in self._find_rows(job, job_id)):
            raise AssertionError(
                f"{_name(job)}{_format_conditions(job_id=job_id)} is not done. "
                + _format_list("Stored jobs", self.rows())
            )

    def _find_rows(self, job: Any, job_id: JobId | None) -> list[JobRows]:
        job_id = normalize_id(job_id)
        return [found for found in self.rows() if job_id in (None, found.job_id) and _consumer_is(job, found.consumer)]


def _consumer_is(job: Any, consumer: str) -> bool:
    if job is None:
        return True
    spec = getattr(job, "spec", None)
    return bool(consumer == spec.consumer if spec is not None else consumer.partition("/")[2] == job)


def _named(job: Any, task: str) -> bool:
    return job is None or task == getattr(job, "name", job)


def _name(job: Any) -> str:
    return "any job" if job is None else str(getattr(job, "name", job))


def _format_conditions(**wanted: Any) -> str:
    """Format the conditions that are not None, for an assertion message."""
    shown = ((name, value) for name, value in wanted.items() if value is not None)
    text = [f"{name}={getattr(value, '__name__', None) or repr(value)}" for name, value in shown]
    return f" with {', '.join(text)}" if text else ""


def _format_times(times: int) -> str:
    return "once" if times == 1 else f"{times} times"


def _is_error(found: JobRows, error: Error | None) -> bool:
    if error is None:
        return True
    # An exception group is recorded as its member, and only the traceback names the group.
    stored = found.row or found.letter
    traceback = stored.failures[-1].get("traceback", "") if stored and stored.failures else ""
    names = [found.error, *re.findall(r"^  \| (\w*ExceptionGroup: .*)", traceback, re.MULTILINE)]
    if isinstance(error, str):
        return any(error in name for name in names)
    module = "" if error.__module__ == "builtins" else f"{error.__module__}."
    return any(name.partition(": ")[0] == f"{module}{error.__qualname__}" for name in names)


def _format_list(what: str, found: Sequence[object]) -> str:
    return f"{what}:" + "".join(f"\n  {one}" for one in found) if found else f"{what}: none."


_NOTHING: Any = None
