"""Ask the workers about a running task, through Celery's remote control. `harness.worker.control` answers."""

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from celery import Celery
from kombu.exceptions import OperationalError

from harness.core.errors import Refused
from harness.outcomes.status import Frame
from harness.runtime import Runtime

#: Seconds to wait for replies to each request. It is repeated, because a blocked worker takes a moment to listen.
TIMEOUTS = (1.0, 2.0, 4.0)
SILENCE = (
    "A worker does not answer if it is down or shutting down, has remote control turned off, "
    "or is blocked by C code on a pool other than prefork."
)


@dataclass(frozen=True, slots=True)
class ActiveRun:
    """A task that its worker is running now. `frames` is its stack, outermost first, or empty if it is unknown."""

    worker: str
    task: str
    consumer: str
    pool: str
    can_terminate: bool
    frames: list[Frame]


def find_active(
    harness: Runtime, job_id: str, task: str | None, workers: Collection[str], *, stack: bool = False
) -> list[ActiveRun] | None:
    """Return the runs with this ID on `workers`, or on all if it is empty. None means that one may not have answered.

    Raises Refused if the broker is unavailable.
    """
    for timeout in TIMEOUTS:
        replies = send(harness, "harness_find", workers, timeout, job_id=job_id, task=task, stack=stack)
        runs = [
            ActiveRun(worker, run["task"], run["consumer"], run["pool"], run["can_terminate"], _load_frames(run))
            for worker, found in sorted(replies.items())
            for run in found
        ]
        if runs or (workers and replies.keys() >= {*workers}):
            return runs
    return None


def _load_frames(run: dict[str, Any]) -> list[Frame]:
    return [Frame(*frame) for frame in run["frames"]]


def send(
    harness: Runtime, command: str, workers: Collection[str], timeout: float, **arguments: Any
) -> dict[str, list[Any]]:
    """Send a command and return each worker's reply, leaving out errors. Raises Refused."""
    app = harness.app
    arguments["service"] = harness.settings.service
    with requiring_broker(app):
        replies = app.control.broadcast(command, arguments, sorted(workers) or None, reply=True, timeout=timeout)
    return {worker: found for reply in replies for worker, found in reply.items() if isinstance(found, list)}


@contextmanager
def requiring_broker(app: Celery) -> Iterator[None]:
    """Turn the errors of an unavailable broker into Refused."""
    errors: tuple[type[Exception], ...]
    with app.connection_for_write() as connection:
        errors = (
            OperationalError,
            OSError,
            *connection.connection_errors,
            *connection.channel_errors,
        )
    try:
        yield
    except errors as error:
        raise Refused(f"The broker is unavailable ({type(error).__name__}), so no worker was reached.") from error
