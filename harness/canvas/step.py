"""One next step: its stable id, the result that it takes, and how it is sent."""

import logging
from collections.abc import Callable, Iterable, MutableMapping
from datetime import datetime
from typing import Any
from uuid import UUID, uuid5

from celery import states
from celery.backends.base import DisabledBackend
from celery.canvas import maybe_signature
from kombu.utils import json

from harness.canvas.publishing import HOPELESS, CantBeSent, held_producer, hold
from harness.canvas.unsent import UnsentStep
from harness.core.failpoints import failpoint
from harness.delivery.types import Delivery
from harness.runtime import Runtime

log = logging.getLogger("harness")


class FinishedJob:
    """One job whose outcome is committed. `task` is None where this worker does not know it."""

    def __init__(self, harness: Runtime, task: Any, delivery: Delivery, request: Any) -> None:
        self.harness, self.task, self.delivery, self.request = harness, task, delivery, request
        self.backend = task.backend if task is not None else harness.app.backend
        self.seconds = harness.settings.limits.outage_hold
        #: Of a duplicate: when the job was done.
        self.ended: datetime | None = None

    def send(
        self,
        signature: Any,
        which: str,
        args: tuple[Any, ...],
        do: Callable[[Any], Any],
        again: bool = False,
        **options: Any,
    ) -> Exception | None:
        """Have `do` send the step `signature`. Its ids follow from the job's id and from `which` step it is ("link 0").

        `args` and `options` are what `do` adds to it. `again`: for a duplicate. It skips steps that are dead letters
        already: else a message with many of them, over which its process is killed, would never come to its end.

        A step that can't be sent is a dead letter when this returns, and the error is returned. Raises Unpublished.
        """
        unsent = UnsentStep(self.harness, self.delivery, self.seconds, which)
        key, named = self.delivery.key, signature

        def send() -> None:
            nonlocal named
            named = name_steps(_as_signature(signature), key.consumer, key.job_id, *id_path_of(which))
            do(maybe_signature(named, app=self.harness.app))

        what = f"a next step of job {self.request.id}"
        try:
            if again and unsent.is_dead(
                name_steps(_as_signature(signature), key.consumer, key.job_id, *id_path_of(which))
            ):
                return self._given_up(CantBeSent(f"{which} of job {key.job_id} could not be sent before"))
            with held_producer(self.harness.app, self.seconds, what, unsent.of_publish) as producer:
                failpoint("before_send", self.request.id)
                hold(send, self.seconds, what)
                failpoint("after_send", self.request.id)
            return self._given_up(producer.given_up)
        except HOPELESS as error:
            made = named if isinstance(named, dict) else {}
            unsent.of_signature({**made, "options": {**(made.get("options") or {}), **options}}, args, error)
            return self._given_up(error)

    def _given_up(self, error: Exception | None) -> Exception | None:
        if error is not None:
            kind = type(error.__cause__ or error).__name__
            log.warning("a next step of job %s can't be sent, and is a dead letter: %s", self.request.id, kind)
        return error

    def is_stored(self) -> bool:
        """Is its result stored in a result backend?"""
        return not isinstance(self.backend, DisabledBackend) and not self._ignored()

    def has_result(self) -> bool:
        """Is a success stored under its id?"""
        if isinstance(self.backend, DisabledBackend) or not self.backend.persistent:
            return False
        return bool(self.backend.get_state(self.request.id) == states.SUCCESS)

    def stored_error(self) -> Exception | None:
        """The error that is stored as its result, if there is one."""
        if isinstance(self.backend, DisabledBackend) or not self.backend.persistent:
            return None
        meta = self.backend.get_task_meta(self.request.id)
        error = meta.get("result") if meta.get("status") in (states.FAILURE, states.REVOKED) else None
        return error if isinstance(error, Exception) else None

    def by_the_way(self, do: Callable[[], None], passes: tuple[type[Exception], ...] = ()) -> None:
        """Call `do` and log its error, unless it `passes`: a result backend that is away must not hold a message."""
        try:
            do()
        except passes:
            raise
        except Exception as error:
            kind = type(error).__name__
            log.warning("the end of job %s is not in the result backend: %s", self.request.id, kind)

    def _ignored(self) -> bool:
        requested = vars(self.request).get("ignore_result")  # Context has a class-level default
        return bool(getattr(self.task, "ignore_result", False) if requested is None else requested)


def _as_signature(signature: Any) -> Any:
    if not isinstance(signature, dict):
        raise TypeError(f"no signature: {type(signature).__name__}")
    return signature


# The ids of next steps are the same at each delivery, so that a step that is sent again is a duplicate. Celery gives a
# linked signature a new id each time. Steps of a chain and members of a chord keep those that the producer gave them.


_SPACE = UUID("6c0f0d3c-51c2-5e0b-9f1e-0f6f6f1c7a3e")
Signature = MutableMapping[str, Any]


def id_path_of(which: str) -> tuple[object, ...]:
    """What the ids of a step are made from: ("link", "0")."""
    kind, _, position = which.partition(" ")
    return (kind, position) if position else (kind,)


def name_steps(signature: Signature, *path: object) -> Signature:
    """Give every task in `signature` that has no id one that follows from `path`; changed in place and returned."""
    options = signature.setdefault("options", {})
    parts = signature.get("kwargs") or {}
    match signature.get("subtask_type"):
        case "chain":
            _name_all_steps(parts.get("tasks"), *path)
        case "group":
            options["task_id"] = options.get("task_id") or _step_id(*path)
            _name_all_steps(parts.get("tasks"), *path)
        case "chord":
            options["task_id"] = options.get("task_id") or _step_id(*path)
            header, body = parts.get("header"), parts.get("body")
            if isinstance(header, MutableMapping):
                name_steps(header, *path, "header")
            else:
                _name_all_steps(header, *path, "header")
            if isinstance(body, MutableMapping):
                name_steps(body, *path, "body")
        case _:
            options["task_id"] = options.get("task_id") or _step_id(*path)
    return signature


def name_errbacks(body: Signature) -> None:
    """Give the errbacks of a chord's body ids that follow from the body's own."""
    options = body.get("options") or {}
    errbacks = options.get("link_error") or ()
    for position, errback in enumerate(errbacks if isinstance(errbacks, (list, tuple)) else [errbacks]):
        if isinstance(errback, MutableMapping):
            name_steps(errback, options.get("task_id"), "errback of a chord", position)


def _name_all_steps(signatures: Any, *path: object) -> None:
    if isinstance(signatures, Iterable) and not isinstance(signatures, (str, bytes)):
        for position, signature in enumerate(signatures):
            if isinstance(signature, MutableMapping):
                name_steps(signature, *path, position)


def _step_id(*path: object) -> str:
    return str(uuid5(_SPACE, "\0".join(map(str, path))))


# A job's result as its fence keeps it: a duplicate answers with it, or sends the next steps once more.


class NotKept:
    """In place of a result that nothing needed when the job ran. So no step that needs it has been sent."""


class HandedOn(NotKept):
    """In place of a result that has no form as JSON. Only the delivery that ran the handler can pass it on."""


def keep_result(result: Any) -> bytes:
    """The result as JSON, as Celery writes it; no bytes for one that has no such form, which changes no outcome."""
    try:
        return str(json.dumps(result)).encode("utf-8")
    except Exception:
        return b""


def kept_result(kept: object) -> Any:
    """The result that `keep_result` was given, NotKept or HandedOn."""
    if not isinstance(kept, (bytes, bytearray, memoryview)):
        return NotKept
    try:
        return json.loads(bytes(kept))
    except Exception:
        return HandedOn


def first_result(stored: object) -> Any:
    """The result that the fence has kept of the first run; None where it has none."""
    result = kept_result(stored)
    return result if is_known_result(result) else None


def is_known_result(result: Any) -> bool:
    """Is it a result, and neither NotKept nor HandedOn?"""
    return result is not NotKept and result is not HandedOn
