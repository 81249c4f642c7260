"""The demo passes on real servers, and detects wrong results."""

import os
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from types import SimpleNamespace
from typing import Any, cast

import pytest

from examples.demo_kit import check, plan, running
from examples.demo_kit.state import DeadLetter, State
from harness.dev.process import free_port
from tests.rigs.forked import celery
from tests.rigs.servers import run_sql
from tests.rigs.workers import ROOT


def test_demo_passes_and_cleans_up(empty_database: str, broker_url: str) -> None:
    env = os.environ | {"HARNESS_DATABASE_URL": empty_database, "CELERY_BROKER_URL": broker_url}
    done = celery(["examples/demo.py"], env, ROOT, timeout=120, programs=1)
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]
    assert "the import was killed 2 times and wrote 300 rows, 0 of them twice" in done.stdout
    assert "before its order's commit shipped it" in done.stdout
    made = plan.make()
    last = done.stdout.splitlines()[-1]
    assert last == (
        f"demo: ok deliveries={made.deliveries} effects={made.ledger.total()} "
        f"duplicates={len(made.duplicates) + len(made.late_duplicates)} letters={len(made.dead_letters)} "
        f"replayed={len(made.replayed)}"
    )
    left = run_sql(empty_database, "SELECT nspname FROM pg_namespace WHERE nspname LIKE 'ledger_demo%'")
    assert left == []


@pytest.mark.process
@pytest.mark.parametrize(
    ("name", "scheme"),
    [("CELERY_BROKER_URL", "redis"), ("CELERY_BROKER_URL", "amqp"), ("HARNESS_DATABASE_URL", "postgresql")],
)
def test_demo_names_the_variable_of_a_server_that_is_down(name: str, scheme: str) -> None:
    done = celery(["examples/demo.py"], os.environ | {name: f"{scheme}://user:hush@127.0.0.1:{free_port()}/0"}, ROOT)
    assert done.returncode == 1
    assert f"unset {name}" in " ".join(done.stdout.split())
    assert "hush" not in done.stdout + done.stderr


def test_demo_gives_up_only_when_progress_stops(monkeypatch: pytest.MonkeyPatch) -> None:
    now = 0.0
    monkeypatch.setattr(running, "time", SimpleNamespace(monotonic=lambda: now))
    progress = running.Progress()
    for count in (0, 1, 1, 2, 3, 3):
        now += running.PATIENCE - 1
        assert not progress.has_stopped(count)
    now += 2
    assert progress.has_stopped(3)


class Perfect:
    """The `State` of a correct run, for tests to corrupt."""

    def __init__(self, made: plan.Plan) -> None:
        self.ledger_ = made.ledger.copy()
        self.totals_ = made.totals
        self.fences_ = {line[0]: "done" for line in made.ledger} | dict.fromkeys(made.dead_letters, "dead")
        self.waiting_ = 0
        self.audited_ = Counter({"replayed": len(made.replayed)})
        reasons = made.dead_letters | dict.fromkeys(made.replayed, "permanent")
        bodies = {sending.job_id: sending.body for sending in made.first}
        self.dead_letters_ = []
        for number, (job_id, reason) in enumerate(reasons.items()):
            tries, is_open = 5 if reason == "exhausted" else 1, job_id not in made.replayed
            self.dead_letters_.append(
                DeadLetter(number, job_id, "t", reason, tries, tries, "", "", is_open, bodies.get(job_id) or b"")
            )

    def __getattr__(self, name: str) -> Callable[[], Any]:
        return lambda: self.__dict__[f"{name}_"]


@pytest.fixture
def made() -> plan.Plan:
    return plan.make()


def differences(made: plan.Plan, state: Perfect, copies: int = 0) -> list[str]:
    outcomes = Counter({"duplicate": len(made.duplicates) + len(made.late_duplicates) + copies})
    return check.differences(made, cast(State, state), outcomes)


def test_correct_result_has_no_differences(made: plan.Plan) -> None:
    assert differences(made, Perfect(made)) == []


def _twice(state: Perfect) -> None:
    state.ledger_[next(iter(state.ledger_))] += 1


def _lost(state: Perfect) -> None:
    del state.ledger_[next(iter(state.ledger_))]


def _miscounted(state: Perfect) -> None:
    state.totals_[plan.LATE] -= 1


def _no_dead_letter(state: Perfect) -> None:
    state.dead_letters_.pop(0)


def _still_open(state: Perfect) -> None:
    state.dead_letters_[-1] = replace(state.dead_letters_[-1], open=True)


def _other_reason(state: Perfect) -> None:
    state.dead_letters_[0] = replace(state.dead_letters_[0], reason="crashed", attempts=1, failures=1)


def _tries(state: Perfect) -> None:
    state.dead_letters_[0] = replace(state.dead_letters_[0], attempts=4)


def _bytes(state: Perfect) -> None:
    state.dead_letters_ = [replace(dead, body=dead.body[:-1]) for dead in state.dead_letters_]


def _fence(state: Perfect) -> None:
    state.fences_[next(iter(state.fences_))] = "waiting"


def _waits(state: Perfect) -> None:
    state.waiting_ = 1


def _unaudited(state: Perfect) -> None:
    state.audited_.clear()


@pytest.mark.parametrize(
    "tamper",
    [
        _twice,
        _lost,
        _miscounted,
        _no_dead_letter,
        _still_open,
        _other_reason,
        _tries,
        _bytes,
        _fence,
        _waits,
        _unaudited,
    ],
)
def test_wrong_result_is_detected(made: plan.Plan, tamper: Callable[[Perfect], None]) -> None:
    state = Perfect(made)
    tamper(state)
    assert differences(made, state) != []


def test_extra_duplicate_is_detected(made: plan.Plan) -> None:
    assert differences(made, Perfect(made), copies=1) != []
