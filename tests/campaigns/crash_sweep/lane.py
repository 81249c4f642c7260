"""An isolated worker that runs one pair of fail point and fault after another."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from uuid import uuid4

from kombu import Connection
from sqlalchemy import create_engine, text
from sqlalchemy.engine import make_url

from harness import Harness
from harness.testing import failpoints
from tests.campaigns.crash_sweep.order import OrderedProducer
from tests.campaigns.runner.brokers import Broker
from tests.campaigns.soak.foreign import QUEUE, publish
from tests.rigs.servers import run_sql
from tests.rigs.workers import ForkedWorker, State, client

DONE, DEAD, DISCARDED, PRUNED = "done", "dead", "discarded", "pruned"
#: The outcome of a job `<id>-next` that must complete after `<id>`.
DONE_NEXT = "done next"
#: The outcome of a job with external effects: called at most once, and either done or `outcome_unknown`.
DONE_OR_UNKNOWN = "known or not"
#: The outcome of a job with `atomic=False`: done, with each of its steps committed once and no lease left.
DONE_IN_STEPS = "done in steps"
#: The outcome of an atomic job that is done, and has committed each of its steps in the second database once.
DONE_IN_BOTH = "done in both"
#: Seconds that a worker may take to start on a busy machine.
START_TIMEOUT = 240.0
#: Seconds that a delivery waits for a duplicate's fence.
FENCE_WAIT = 1.0
MODULES = (
    "tests.jobs.enqueue.jobs",
    "tests.campaigns.crash_sweep.outside",
    "tests.campaigns.crash_sweep.foreign",
    "tests.campaigns.crash_sweep.bundled",
    "tests.campaigns.crash_sweep.transactions",
    "tests.rigs.apps.bundling",
    "tests.rigs.apps.production",
)


class Violation(AssertionError):
    """An invariant is violated or a job is stuck. The message has the evidence."""


class Lane:
    """A worker that is restarted whenever it dies. `folder` holds its logs and fail points.

    The worker connects through the URL `pooler`, if there is one. `second` is its only one of `once_databases`.
    """

    def __init__(
        self, name: str, broker: Broker, results: str, database: str, second: str, folder: Path, pooler: str = ""
    ) -> None:
        self.second = second
        self.name, self.broker, self.database, self.folder = name, broker, database, folder
        self.points = folder / "points"
        self.points.mkdir(parents=True)
        self.log = folder / "worker.log"
        self.state = State(database)
        self.sender = client(broker.url)
        self.sender.conf.task_default_queue = name
        self._harness = Harness(self.sender, database_url=database, service=name) if broker.source_url else None
        self.worker = ForkedWorker(
            broker.url,
            pooler or database,
            self.log,
            concurrency=1,
            service=name,
            task_default_queue=name,
            result_backend=results,
            harness_fence_wait=FENCE_WAIT,
            harness_run_lease=3,
            harness_once_databases=[second],
            worker_prefetch_multiplier=8,
            worker_max_tasks_per_child=10_000,
            harness_passive_receivers=["tests"],
            options=["-I", ",".join(MODULES)],
            environment={failpoints.VARIABLE: str(self.points), "CANVAS": "1", "SOURCE_URL": broker.source_url or ""},
        )
        self.keyed = OrderedProducer(database, name)
        #: Restarts of the worker that a fault has killed.
        self.restarts = 0

    def start(self) -> None:
        self.worker.start(START_TIMEOUT)
        self.warm()

    def send(self, task: str, job: str, *, countdown: float | None = None, **kwargs: Any) -> None:
        """Send a job straight to the lane's queue."""
        self.sender.send_task(task, kwargs=kwargs, task_id=job, queue=self.name, countdown=countdown)

    def receive(self, message_id: str, body: bytes) -> None:
        """Send a message to the lane's source."""
        with Connection(self.broker.source_url or self.broker.url) as connection:
            publish(connection.Producer(), message_id, body, None)

    def warm(self) -> None:
        """Make the pool process, relay and receiver open their connections, so that a fault has one to break."""
        from tests.campaigns.crash_sweep.jobs import received, retried_first_of_a_chain

        with self.disarmed():
            ends = retried_first_of_a_chain(self, f"warm-{uuid4().hex}") | received(self, f"warm-{uuid4().hex}")
            self.until(lambda: all(self.settled(job) for job in ends) and self.quiet(), 90, "the worker is warm")

    def until(self, condition: Callable[[], Any], seconds: float, what: str) -> Any:
        """Wait for `condition`, restarting the worker as needed. Raise `Violation` after `seconds`."""
        deadline = time.monotonic() + seconds
        while not (value := condition()):
            if not self.worker.alive:
                began = time.monotonic()
                self.worker.kill()
                self.worker.start(START_TIMEOUT, may_be_killed=True)  # a redelivery may reach an armed point
                self.restarts += 1
                deadline += time.monotonic() - began
            if time.monotonic() > deadline:
                raise Violation(f"not within {seconds:g} s: {what}")
            time.sleep(0.05)
        return value

    def settled(self, job: str) -> bool:
        return self.state.settled(job)

    def quiet(self) -> bool:
        """Return whether the broker has no ready or unacknowledged message for this lane."""
        return self.left() == 0

    def left(self) -> int:
        """Count the ready and unacknowledged messages of the worker and the receiver."""
        return self.broker.count(self.name) + self.broker.count(QUEUE)

    @contextmanager
    def disarmed(self) -> Iterator[None]:
        """Disable the armed fail points while a scenario is set up."""
        armed = [*self.points.glob("*.armed")]
        for file in armed:
            file.rename(file.with_suffix(".aside"))
        try:
            yield
        finally:
            for file in armed:
                file.with_suffix(".aside").rename(file)

    @contextmanager
    def fence_held(self, job: str) -> Iterator[None]:
        """Hold the job's fence uncommitted, as a running duplicate would, and then roll back."""
        engine = create_engine(make_url(self.database).set(drivername="postgresql+psycopg2"))
        with engine.connect() as connection:
            insert = "INSERT INTO core.processed_jobs (job_id, consumer, state) VALUES (:id, :consumer, 'done')"
            connection.execute(text(insert), {"id": job, "consumer": f"{self.name}/credit"})
            yield
            connection.rollback()
        engine.dispose()

    def check(self, job: str, end: str) -> None:
        """Raise `Violation` unless the job has the expected outcome."""
        state = self.state
        letters = state.sql("SELECT status, resolved_at FROM core.dead_letters WHERE job_id = :id", id=job)
        seen = (state.effects(job), state.fence(job), sum(row.resolved_at is None for row in letters))
        wanted: tuple[tuple[int, str | None, int], ...] = {
            DONE: ((1, "done", 0),),
            DONE_NEXT: ((1, "done", 0),),
            DONE_IN_BOTH: ((1, "done", 0),),
            DONE_IN_STEPS: ((0, "done", 0),),
            DEAD: ((0, "dead", 1),),
            DISCARDED: ((0, "dead", 0),),
            PRUNED: ((1, None, 0), (0, None, 0)),
            DONE_OR_UNKNOWN: ((1, "done", 0), (0, "dead", 1)),
        }[end]
        if seen not in wanted:
            raise Violation(f"{job}: effects, fence and open dead letters are {seen}, expected {wanted[0]}")
        if end == DONE_OR_UNKNOWN:
            self._check_calls(job)
        if end == DONE_IN_STEPS:
            self._check_steps(job)
        if end in (DONE_IN_STEPS, DONE_IN_BOTH):
            self._check_second_database(job)
        if end == DONE_NEXT:
            self._check_order(job.removesuffix("-next"), job)
        if end == DISCARDED and [row.status for row in letters] != ["discarded"]:
            raise Violation(f"{job}: its dead letter is not discarded: {letters}")

    def _check_calls(self, job: str) -> None:
        calls = self.state.sql("SELECT count(*) FROM calls WHERE job_id = :id", id=job)[0][0]
        reasons = [row.reason for row in self.state.letters() if row.job_id == job]
        if calls > 1 or reasons not in ([], ["outcome_unknown"]) or (not reasons and not calls):
            raise Violation(f"{job}: called {calls} times, letters {reasons}")

    def _check_steps(self, job: str) -> None:
        parts = [row[0] for row in self.state.sql("SELECT part FROM parts WHERE job_id = :id ORDER BY 1", id=job)]
        if parts != [0, 1, 2] or self.state.sql("SELECT FROM core.holders WHERE job_id = :id", id=job):
            raise Violation(f"{job}: committed the steps {parts}, or still has a lease")

    def _check_second_database(self, job: str) -> None:
        parts = [part for (part,) in run_sql(self.second, "SELECT part FROM parts WHERE job_id = %s ORDER BY 1", job)]
        if parts != [0, 1, 2]:
            raise Violation(f"{job}: committed the steps {parts} in the second database")

    def _check_order(self, *jobs: str) -> None:
        rows = self.state.sql("SELECT job_id FROM ledger WHERE job_id = ANY(:jobs) ORDER BY id", jobs=[*jobs])
        if (order := [row.job_id for row in rows]) != [*jobs]:
            raise Violation(f"ordered jobs took effect as {order}, expected {[*jobs]}")

    def ended(self, job: str, end: str) -> bool:
        """Return whether the job has reached a final state."""
        if end == PRUNED:
            return self.state.fence(job) is None
        return self.settled(job) and not (end in (DONE, DONE_NEXT) and self.state.letter(job))

    def stop(self) -> None:
        """Shut down gracefully. Raise `Violation` if anything remains in the broker or the inbox."""
        time.sleep(3)  # RabbitMQ updates its unacknowledged count once a second
        self.until(self.quiet, 45, "the last message is acknowledged")
        self.worker.stop()
        left = self.left()
        rows = self.state.sql("SELECT job_id FROM core.inbox WHERE service = :name", name=self.name)
        if left or rows:
            raise Violation(
                f"{self.name} has left {left} messages and the inbox rows of {[row.job_id for row in rows]}"
            )

    def close(self) -> None:
        if self.worker.process is not None:
            self.worker.kill()
        self.sender.close()
        if self._harness is not None:
            self._harness.close()
        self.keyed.close()
        self.state.close()
