"""Every value of an enqueue option is either accepted or rejected with a clear error."""

import json
import math
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta, timezone
from typing import Any

import pytest
from celery import Celery
from kombu.exceptions import EncodeError
from sqlalchemy.orm import Session

from harness import Harness
from harness.core.errors import HarnessError, UsageError
from harness.jobs.send.entry import EnqueueOptions, build_signature_entry
from harness.store.enqueue import _row

UNUSUAL_VALUES: list[Any] = [
    *(None, True, -1, 3.5, math.nan, math.inf, 10**400, "x", "", "a\0b", "\ud800", b"b", [], {}, [1], {"a": 1}),
    *(object(), len, timedelta.max, timedelta(-1), "q" * 2000),
    *(datetime.max, datetime.max.replace(tzinfo=UTC), datetime.min.replace(tzinfo=timezone(timedelta(hours=14)))),
]
NAMES = (
    *("job_id", "task_id", "ordering_key", "delay", "countdown", "eta", "priority", "expires", "tenant", "queue"),
    *("headers", "link", "link_error", "serializer", "compression", "shadow", "exchange", "routing_key"),
)


@pytest.fixture
def call() -> Iterator[Any]:
    app = Celery("strange", broker="memory://", set_as_current=False)
    harness = Harness(app, service="tests", database_url="postgresql://nobody@127.0.0.1:1/nothing")

    @harness.job(name="strange", shared=False)
    def job(session: Session, n: int = 1) -> None: ...

    def made(name: str, value: object) -> Any:
        signature = job.s(n=1)
        signature.options[name] = value
        return build_signature_entry(app, signature, EnqueueOptions())

    yield made
    harness.close()
    app.close()


@pytest.mark.parametrize("name", NAMES)
def test_any_option_value_is_accepted_or_rejected_with_a_message(call: Any, name: str) -> None:
    rejected = 0
    for value in UNUSUAL_VALUES:
        try:
            row = _row(call(name, value))
        except HarnessError as error:
            rejected += bool(str(error))
        except EncodeError:
            assert name in ("headers", "shadow"), "only these options may fail in the serializer"
        else:
            assert json.loads(json.dumps(row))["task"] == "strange"
    assert rejected or name == "shadow"


def test_unsendable_callback_is_rejected(call: Any) -> None:
    for name in ("link", "link_error"):
        with pytest.raises(UsageError, match="could never be sent"):
            call(name, "the next task")
        with pytest.raises(UsageError, match="has no task name"):
            call(name, [{"args": []}])
