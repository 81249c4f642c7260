"""Helpers for sending canvases and inspecting their effects."""

import json
from contextlib import closing
from pathlib import Path
from typing import Any
from uuid import uuid4

from celery import Celery
from sqlalchemy import text

from harness import Harness
from harness.jobs.activation import activate
from harness.ops.jobs.cancel import cancel_job
from harness.testing import failpoints
from tests.rigs.workers import State, Worker, client, until


class CanvasClient:
    """A producer with a result backend that builds signatures by name and reads their effects."""

    def __init__(self, broker: str, backend: str, state: State, points: Path) -> None:
        self.app: Celery = client(broker)
        self.app.conf.result_backend = backend
        activate(self.app)  # as defining a job does
        self.state, self.points = state, points
        self.armed: dict[str, failpoints.FailPoint] = {}

    def s(self, task: str, /, *args: Any, **kwargs: Any) -> Any:
        """Build a signature. `task_id` sets its ID, and `si` makes it immutable."""
        options = {"task_id": kwargs.pop("task_id")} if "task_id" in kwargs else {}
        immutable = kwargs.pop("si", False)
        return self.app.signature(task, args=args, kwargs=kwargs, immutable=immutable, options=options)

    def arm(self, point: str, who: str, whose: str) -> None:
        """Kill the "process" or "worker" when the job or group `whose` reaches the fail point."""
        self.armed[point] = failpoints.arm(self.points, point, f"kill_{who}", whose)

    def fired(self, point: str, worker: Worker | None = None) -> None:
        """Wait until the fail point has fired, then restart `worker` if it is given."""
        until(lambda: self.armed[point].fired, 60, f"fires at {point}")
        if worker is not None:
            until(lambda: not worker.alive, 20, "the worker is dead")
            worker.kill()
            worker.start()

    def runs(self, task: str, job_id: str | None = None) -> list[dict[str, Any]]:
        """Return the argument, correlation ID and job ID of each committed run of a task or job."""
        rows = self.state.sql(
            "SELECT job_id, note FROM ledger WHERE task = :task AND coalesce(:id, job_id) = job_id ORDER BY id",
            task=task,
            id=job_id,
        )
        return [json.loads(row.note) | {"id": row.job_id} for row in rows]

    def of(self, correlation: str) -> list[tuple[str, Any]]:
        """Return the task and argument of each run with this correlation ID."""
        rows = self.state.sql(
            "SELECT task, note FROM ledger WHERE note::json->>'correlation' = :c ORDER BY id", c=correlation
        )
        return [(row.task, json.loads(row.note)["got"]) for row in rows]

    def fails(self, result: Any) -> None:
        """Wait until a chord's body counts as failed."""
        until(lambda: self.app.AsyncResult(result.id).state in ("FAILURE", "REVOKED"), 60, "the chord has failed")

    def close(self) -> None:
        # A result that is garbage-collected later must not contact the stopped server.
        self.app.backend.remove_pending_result = lambda result: None
        self.app.close()


def new() -> str:
    return uuid4().hex


def replay(database: str, job_id: str, state: State) -> None:
    """Wait for the job's dead letter and replay it."""
    from harness.maintenance.replay import replay as replay_letter

    letter = until(lambda: state.letter(job_id), 30, "a letter")
    app = Celery("operator", broker="memory://", set_as_current=False)
    harness = Harness(app, service="tests", database_url=database)
    try:
        replay_letter(harness.database, harness.store, "tests", letter.id, "operator", harness.events)
    finally:
        harness.close()


POSTPONE_NOTICES = "UPDATE core.inbox SET available_at = now() + interval '1 h' * :hours WHERE service = 'tests/outbox'"


def cancel_with_late_notice(database: str, job_id: str, state: State) -> None:
    """Cancel a job once it waits in the inbox, and hold back the message that tells a worker to call its errbacks."""
    until(lambda: state.fence(job_id) == "waiting", 60, "the job in the inbox")
    app = Celery("operator", broker="memory://", set_as_current=False)
    with closing(Harness(app, service="tests", database_url=database)) as operator:
        cancel_job(operator, job_id, "me", "test", then=lambda it: it.execute(text(POSTPONE_NOTICES), {"hours": 1}))
