"""Send the job under test from the test's process, and deliver its message a second time."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any
from unittest import mock

from celery.canvas import Signature
from kombu import Producer

from harness.core.ids import uuid7
from harness.core.job_ids import normalize_id
from harness.runtime import Runtime, has_harness
from harness.testing.rehearsal.journal import WorkerJournal
from harness.testing.rehearsal.messages import describe_publication, publish
from harness.testing.rehearsal.report import RehearsalError, format_value


class SignatureSender:
    """Reports the test's messages to the journal, because `prepare` may send jobs too."""

    def __init__(self, journal: WorkerJournal) -> None:
        self._journal = journal
        #: The arguments of `Producer.publish` for each ID that the last `send` has published.
        self._published: dict[str, tuple[Any, dict[str, Any]]] = {}

    @contextmanager
    def reporting(self) -> Iterator[None]:
        send = partial(publish, self._journal, Producer.publish)

        def record(producer: Producer, body: Any, *args: Any, **options: Any) -> Any:
            if (event := describe_publication(body, options)) is not None:
                self._published[event.id] = body, options
            return send(producer, body, *args, **options)

        with mock.patch.object(Producer, "publish", record):
            yield

    def send(self, signature: Any, job_id: str) -> None:
        self._published.clear()
        signature.apply_async(task_id=job_id, countdown=None, eta=None)

    def send_again(self, signature: Any, job_id: str) -> None:
        """Publish the same message, as a broker's redelivery would: a sender's own deduplication does not see that."""
        if job_id not in self._published:  # it was written to the inbox
            self.send(signature, job_id)
            return
        body, options = self._published[job_id]
        with signature.app.producer_or_acquire() as producer:
            producer.publish(body, **options)


def check_signature(signature: Any) -> None:
    """Raise RehearsalError unless the result of `prepare` can be sent to a worker."""
    if not isinstance(signature, Signature):
        raise RehearsalError(
            f"prepare() must return a signature, such as charge.s(customer_id, 500), got {format_value(signature)}. "
            "It must not send the job."
        )
    if signature.subtask_type:
        raise RehearsalError(f"prepare() returned a {signature.subtask_type}. Rehearse each of its tasks on its own.")
    if signature.app.conf.task_always_eager:
        raise RehearsalError("With task_always_eager, the job would not reach the worker. Turn it off for this test.")
    if has_harness(signature.app) and Runtime.of(signature.app).database.test_connection is not None:
        raise RehearsalError("Jobs() intercepts the job before it reaches the worker. Rehearse outside that block.")


def choose_id(signature: Any) -> str:
    """Return the signature's own ID, which the application may have stored, or else a new one."""
    return str(normalize_id(signature.id) or uuid7())


def reject_test_transaction() -> None:
    """Raise RehearsalError inside Django's `TestCase`, or any other `atomic()` block."""
    if (db := sys.modules.get("django.db")) is None or not sys.modules["django.conf"].settings.configured:
        return
    if any(connection.in_atomic_block for connection in db.connections.all(initialized_only=True)):
        raise RehearsalError(
            "This test runs inside a transaction, as Django's TestCase does, so the worker cannot see its data. Use "
            "TransactionTestCase, or @pytest.mark.django_db(transaction=True) without the fixture db."
        )
