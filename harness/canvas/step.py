"""Send a single callback, derive its deterministic ID, and encode the result that it receives."""

import logging
from collections.abc import Callable, Iterable, Mapping, MutableMapping
from contextlib import AbstractContextManager, nullcontext
from datetime import datetime
from typing import Any
from uuid import UUID, uuid5

from celery import states
from celery.backends.base import DisabledBackend
from celery.canvas import maybe_signature

from harness.arguments import marks
from harness.brokers import literals
from harness.canvas.failed_sends import UnsentRecorder
from harness.canvas.publishing import PERMANENT_ERRORS, CantBeSent, call_with_retry, retrying_producer
from harness.core.failpoints import failpoint
from harness.core.job_ids import normalize_id
from harness.delivery.types import Delivery
from harness.runtime import Runtime
from harness.transaction.types import ReturnedObjects
lazy from harness.canvas.pickled_rows import expire_if_pickled

log = logging.getLogger("harness")


class FinishedJob:
    """A job whose outcome is committed. `task` is None if this worker has not registered the task."""

    def __init__(self, harness: Runtime, task: Any, delivery: Delivery, request: Any) -> None:
        self.harness = harness
        self.task = task
        self.delivery = delivery
        self.request = request
        self.backend = task.backend if task is not None else harness.app.backend
        self.seconds = harness.settings.timeouts.outage_hold
        #: For a duplicate delivery, the time at which the job completed.
        self.ended: datetime | None = None
        #: The values that the ORM objects in its result have kept through the commit.
        self.loaded: ReturnedObjects | None = None

    def passing_result(self, callback: Mapping[str, Any], backend: Any = None) -> AbstractContextManager[None]:
        """Return the context in which to serialize the result for `callback`, or for `backend` on its way there."""
        if not self.loaded:
            return nullcontext()
        return expire_if_pickled(self.harness.app, self.loaded, callback, backend)

    def send(
        self,
        signature: Any,
        label: str,
        args: tuple[Any, ...],
        operation: Callable[[Any], Any],
        is_duplicate: bool = False,
        **options: Any,
    ) -> Exception | None:
        """Assign deterministic IDs to a callback and send it.

        Args:
            signature: The callback.
            label: Its position, such as "link 0". IDs derive from this and the job's ID.
            args: The arguments that `operation` adds, for the dead letter.
            operation: Publishes the signature.
            is_duplicate: True for a duplicate delivery. Callbacks that are already dead letters are skipped, so that a
                message with many of them makes progress even if its process is killed repeatedly.
            **options: The options that `operation` adds, for the dead letter.

        Returns:
            The error if the callback was dead-lettered, otherwise None.

        Raises:
            Unpublished: The broker remained unavailable.
        """
        unsent = UnsentRecorder(self.harness, self.delivery, label)
        key = self.delivery.key

        def name() -> Signature:
            if not isinstance(signature, dict):
                raise TypeError(f"A callback must be a signature, got {type(signature).__name__}")
            return assign_ids(signature, key.consumer, key.job_id, *label.split())

        def send() -> None:
            operation(maybe_signature(name(), app=self.harness.app))

        description = f"a callback of job {self.request.id}"
        try:
            if is_duplicate and unsent.is_dead(name()):
                text = f"{label} of job {key.job_id} was dead-lettered by an earlier delivery"
                return self._log_unsent(CantBeSent(text))
            with retrying_producer(self.harness.app, self.seconds, description, unsent.record_message) as producer:
                failpoint("before_send", self.request.id)
                call_with_retry(send, self.seconds, description)
                failpoint("after_send", self.request.id)
            return self._log_unsent(producer.permanent_error)
        except PERMANENT_ERRORS as error:
            sig = signature if isinstance(signature, dict) else {}
            unsent.record_signature({**sig, "options": {**(sig.get("options") or {}), **options}}, args, error)
            return self._log_unsent(error)

    def _log_unsent(self, error: Exception | None) -> Exception | None:
        if error is not None:
            kind = type(error.__cause__ or error).__name__
            log.warning("a callback of job %s can't be sent and was dead-lettered: %s", self.request.id, kind)
        return error

    def is_stored(self) -> bool:
        """Return whether the job's result belongs in a result backend."""
        requested = vars(self.request).get("ignore_result")  # Context has a class-level default
        is_ignored = getattr(self.task, "ignore_result", False) if requested is None else requested
        return not isinstance(self.backend, DisabledBackend) and not is_ignored

    def has_result(self) -> bool:
        """Return whether the result backend has a success under the job's ID."""
        if isinstance(self.backend, DisabledBackend) or not self.backend.persistent:
            return False
        return bool(self.backend.get_state(self.request.id) == states.SUCCESS)

    def stored_error(self) -> Exception | None:
        """Return the exception stored in the result backend, if any."""
        if isinstance(self.backend, DisabledBackend) or not self.backend.persistent:
            return None
        meta = self.backend.get_task_meta(self.request.id)
        error = meta.get("result") if meta.get("status") in (states.FAILURE, states.REVOKED) else None
        return error if isinstance(error, Exception) else None

    def best_effort(self, operation: Callable[[], None], reraise: tuple[type[Exception], ...] = ()) -> None:
        """Call `operation`, logging any error not in `reraise`.

        An unavailable result backend must not block the message.
        """
        try:
            operation()
        except reraise:
            raise
        except Exception as error:
            kind = type(error).__name__
            log.warning("could not store the outcome of job %s in the result backend: %s", self.request.id, kind)


# Celery gives a link a random ID each time it fires. Derived IDs let the fence deduplicate a resent callback instead.
# Chain steps and chord members keep the IDs that the producer assigned.


_NAMESPACE = UUID("6c0f0d3c-51c2-5e0b-9f1e-0f6f6f1c7a3e")
Signature = MutableMapping[str, Any]


def assign_ids(signature: Signature, *path: object) -> Signature:
    """Derive an ID from `path` for every task in `signature` that has none. Modifies and returns `signature`."""
    options = signature.setdefault("options", {})
    parts = signature.get("kwargs") or {}
    match signature.get("subtask_type"):
        case "chain":
            _assign_all_ids(parts.get("tasks"), *path)
        case "group":
            options["task_id"] = options.get("task_id") or _step_id(*path)
            _assign_all_ids(parts.get("tasks"), *path)
        case "chord":
            options["task_id"] = options.get("task_id") or _step_id(*path)
            header = parts.get("header")
            body = parts.get("body")
            if isinstance(header, MutableMapping):
                assign_ids(header, *path, "header")
            else:
                _assign_all_ids(header, *path, "header")
            if isinstance(body, MutableMapping):
                assign_ids(body, *path, "body")
        case _ if not normalize_id(options.get("task_id")):
            options["task_id"] = _step_id(*path)
    return signature


def assign_errback_ids(body: Signature) -> None:
    """Derive the IDs of a chord body's errbacks from the body's ID."""
    options = body.get("options") or {}
    errbacks = options.get("link_error") or ()
    for position, errback in enumerate(errbacks if isinstance(errbacks, (list, tuple)) else [errbacks]):
        if isinstance(errback, MutableMapping):
            assign_ids(errback, options.get("task_id"), "errback of a chord", position)


def _assign_all_ids(signatures: Any, *path: object) -> None:
    if isinstance(signatures, Iterable) and not isinstance(signatures, (str, bytes)):
        for position, signature in enumerate(signatures):
            if isinstance(signature, MutableMapping):
                assign_ids(signature, *path, position)


def _step_id(*path: object) -> str:
    return str(uuid5(_NAMESPACE, "\0".join(map(str, path))))


# The fence stores a job's result so that a duplicate delivery can return it and resend the callbacks.


class NotKept:
    """Sentinel for a result that was not stored because nothing needed it when the job ran."""


class NotSerializable(NotKept):
    """Sentinel for a result that is not JSON serializable. Only the delivery that ran the handler has it."""


def encode_result(result: Any) -> bytes:
    """Encode a result and its marks with Celery's JSON encoder. Return empty bytes if it is not serializable."""
    try:
        if literals.would_exhaust(result):
            return b""
        return literals.dumps(result).encode("utf-8") + marks.write_trailer(marks.get_marks(result))
    except Exception:  # applications register their own encoders
        return b""


def is_surely_larger(result: Any, size: int) -> bool:
    """Return whether the result's JSON must exceed `size` bytes, at a cost that `size` bounds."""
    todo = [result]
    for each in todo:
        if isinstance(each, str):
            size -= len(each)
        elif isinstance(each, dict | list | tuple):
            size -= len(each) * (6 if isinstance(each, dict) else 3)  # the shortest item, with its separators
            todo += () if size < 0 else each.values() if isinstance(each, dict) else each
        if size < 0:
            return True
    return False


def decode_result(kept: object) -> Any:
    """Decode a stored result, or return `NotKept` or `NotSerializable`."""
    if not isinstance(kept, (bytes, bytearray, memoryview)):
        return NotKept
    try:
        return marks.mark(literals.loads(bytes(kept)), marks.read_trailer(bytes(kept)))
    except Exception:  # it is empty, settled or of an unknown form
        return NotSerializable


def first_result(stored: object) -> Any:
    """Return the stored result of the first run, or None if there is none."""
    result = decode_result(stored)
    return marks.plain(result) if is_known_result(result) else None


def is_known_result(result: Any) -> bool:
    """Return whether `result` is a real value rather than a sentinel."""
    return result is not NotKept and result is not NotSerializable
