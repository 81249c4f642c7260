"""Custom task classes, and calls that run a handler without a message."""

from collections.abc import Callable
from typing import Any

import pytest
from celery import Celery

from tests.rigs.workers import State, Worker, until

pytestmark = pytest.mark.redis


@pytest.fixture
def broker_url(redis_url: str) -> str:
    return redis_url


def test_custom_classes_and_direct_calls_run_handler_once(
    start_worker: Callable[..., Worker], sender: Celery, state: State, redis_url: str
) -> None:
    start_worker(environment={"AROUND": "1"}, result_backend=redis_url)
    sender.conf.result_backend = redis_url

    def run(name: str, *args: Any) -> Any:
        return sender.send_task(name, args).get(timeout=30)

    def notes(task: str) -> list[str]:
        return [row.note for row in state.sql("SELECT note FROM ledger WHERE task = :task ORDER BY id", task=task)]

    # With a custom class, the handler runs once, inside the fence's transaction.
    assert (run("by_class", 3), notes("by_class")) == (3, ["3"])
    assert (run("in_context"), notes("in_context")) == ("context", ["context"])
    assert (run("calls_super"), notes("calls_super")) == ("super", ["super"])
    # From a plain task, a direct call runs the bare function, and apply() takes its own fence.
    assert run("goes_around", "call") == "call"
    assert run("goes_around", "run") == "run"
    assert run("goes_around", "apply") == ["apply", "apply"], "the second has the first one's result"
    replaced = sender.send_task("goes_around", ["replace"])
    assert replaced.get(timeout=30) == "replace"
    assert notes("noted") == ["call", "run", "apply", "replace"]
    assert state.fence(replaced.id) == "done"
    # From a job, a direct call joins its transaction, and apply() with an ID commits independently.
    dead = sender.send_task("goes_around_in_a_job")
    until(lambda: state.letter(dead.id), 30, "a dead letter")
    assert notes("noted")[4:] == ["applied in a job"]
