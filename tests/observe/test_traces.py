"""A job's OpenTelemetry and Sentry spans match those of a plain task."""

from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from celery import Celery

from harness.db.database import Database
from harness.maintenance.replay import replay
from harness.outcomes.outcome import Events
from harness.store.store import Store
from tests.rigs.apps.recorded_hooks import read_hook_calls
from tests.rigs.sentry import MAJOR
from tests.rigs.workers import State, Worker, until

pytestmark = pytest.mark.usefixtures("no_redelivery")

TRACE = "0af7651916cd43dd8448eb211c80319c"


class Run(NamedTuple):
    """One attempt's OpenTelemetry span, Sentry transaction and Sentry task span."""

    status: str
    exceptions: list[str]
    retry: str | None
    transaction: str
    process: str


ERROR = "internal_error" if MAJOR < 3 else "error"
FAILED = Run("ERROR", ["ValueError"], None, ERROR, ERROR)
RETRIED = Run("UNSET", [], "ValueError('try 1 failed')", *(("aborted", ERROR) if MAJOR < 3 else ("ok", "ok")))
DONE = Run("UNSET", [], None, "ok", "ok")
#: Task, arguments, and its attempts.
WAYS: dict[str, tuple[str, dict[str, Any], list[Run]]] = {
    "plain": ("plain_fails", {}, [FAILED]),
    "plain-retried": ("plain_retries", {}, [RETRIED, DONE]),
    "dead": ("permanent", {}, [FAILED._replace(exceptions=["harness.core.errors.Permanent"])]),
    "declared": ("declares", {}, [FAILED]),
    "dead-at-last": ("fails_twice", {}, [RETRIED, FAILED]),
    "retried": ("fails_until", {"good": 2}, [RETRIED, DONE]),
    "done": ("credit", {}, [DONE]),
}


@pytest.mark.parametrize("broker_url", [pytest.param("redis", marks=pytest.mark.redis)], indirect=True)
def test_spans_match_plain_task(
    start_worker: Callable[..., Worker],
    sender: Celery,
    state: State,
    database: str,
    told_to: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("TRACED", "1")
    # A second process could finish a retry before the first has exported its span.
    start_worker(concurrency=1, harness_lease=300)
    headers = {"traceparent": f"00-{TRACE}-b7ad6b7169203331-01"}
    for job_id, (task, kwargs, _) in WAYS.items():
        sender.send_task(task, kwargs=kwargs, task_id=job_id, headers=headers)
    sender.send_task("credit", kwargs={"points": "many"}, task_id="invalid", headers=headers)
    for job_id, (*_, expected) in WAYS.items():
        assert runs(told_to, job_id, len(expected)) == expected, job_id
    (invalid,) = runs(told_to, "invalid", 1)
    assert (invalid.status, len(invalid.exceptions), invalid.transaction) == ("ERROR", 1, ERROR)
    # `_run` checks that callbacks and replays stay in the same trace.
    after = sender.signature("credit", task_id="after", immutable=True)
    sender.send_task("credit", task_id="before", headers=headers, link=after)
    assert runs(told_to, "after", 1) == [DONE]
    events = [line["id"] for line in read_hook_calls(told_to) if line["what"] == "event"]
    assert sorted(map(str, events)) == ["None", "dead", "dead-at-last", "declared", "invalid"], "one per dead letter"
    own = Database(database)
    replay(own, Store.of("core"), "tests", state.letter("dead").id, "ann", Events())
    own.dispose()
    assert len(runs(told_to, "dead", 2)) == 2


def runs(file: Path, job_id: str, count: int) -> list[Run]:
    """Return a job's attempts in order."""

    def seen(what: str) -> list[Any]:
        lines = [line[what] for line in read_hook_calls(file, job_id) if line["what"] == what]
        return [line for line in lines if what != "span" or line["name"].startswith("run/")]

    until(lambda: len(seen("span")) >= count <= len(seen("transaction")), 30, f"{count} attempts of {job_id}")
    return [_run(span, event) for span, event in zip(seen("span"), seen("transaction"), strict=True)]


def _run(span: dict[str, Any], event: dict[str, Any]) -> Run:
    assert span["context"]["trace_id"] == f"0x{TRACE}", "all attempts are in the sender's trace"
    reason = span["attributes"].get("celery.retry.reason")
    (process,) = event["calls"]
    return Run(
        span["status"]["status_code"],
        [each["attributes"]["exception.type"] for each in span["events"]],
        reason and reason.partition(": ")[2],
        event["status"],
        process,
    )
