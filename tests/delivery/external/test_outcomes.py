"""Outcomes of jobs with external effects when no fault is injected: done, failed or unknown."""

from collections.abc import Callable
from uuid import uuid4

from celery import Celery

from tests.delivery.external.service import Service
from tests.rigs.workers import State, Worker, on_one_broker, until

#: The task, its arguments, and the expected fence state, effects, calls and dead letter reason.
ENDS = [
    ("charge", {}, ("done", 1, 1, None)),
    ("notify", {}, ("done", 0, 1, None)),
    ("fails_outside", {"how": "raises"}, ("done", 1, 2, None)),
    ("fails_outside", {"how": "later"}, ("done", 1, 2, None)),
    ("fails_outside", {"how": "permanent"}, ("dead", 0, 1, "permanent")),
    ("fails_outside", {"how": "raises", "good": 99}, ("dead", 0, 5, "exhausted")),
    ("fails_outside", {"how": "unknown"}, ("dead", 0, 1, "outcome_unknown")),
    ("fails_outside", {"how": "mapped"}, ("dead", 0, 1, "outcome_unknown")),
    ("fails_outside", {"how": "connection"}, ("dead", 0, 1, "outcome_unknown")),
    ("fails_outside", {"how": "swallows"}, ("dead", 0, 1, "outcome_unknown")),
    ("soft_outside", {}, ("dead", 0, 1, "outcome_unknown")),
    ("slow", {}, ("dead", 0, 1, "outcome_unknown")),
]


def test_external_job_outcomes(
    start: Callable[..., Worker],
    sender: Celery,
    state: State,
    service: Service,
    calls: Callable[[str, str], int],
) -> None:
    worker = start(concurrency=4)
    jobs = [(task, uuid4().hex, kwargs, end) for task, kwargs, end in ENDS]
    for task, job_id, kwargs, _ in jobs:
        sender.send_task(task, kwargs={"url": service.url, **kwargs}, task_id=job_id)
    for task, job_id, kwargs, _ in jobs:
        until(lambda job_id=job_id: state.settled(job_id), 60, f"{task} {kwargs} ends; see {worker.log}")
    seen = []
    for task, job_id, kwargs, _ in jobs:
        letter = state.letter(job_id)
        reason = letter.reason if letter else None
        seen.append((task, kwargs, (state.fence(job_id), state.effects(job_id), calls(task, job_id), reason)))
    assert seen == [(task, kwargs, end) for task, _, kwargs, end in jobs]
    # Duplicates of completed and unknown jobs make no call.
    for task, job_id, kwargs, _ in jobs[:2] + jobs[6:7]:
        sender.send_task(task, kwargs={"url": service.url, **kwargs}, task_id=job_id)
    last = uuid4().hex
    sender.send_task("notify", kwargs={"url": service.url}, task_id=last)
    until(lambda: worker.text().count("duplicate") >= 2 and state.settled(last), 60, "they are settled")
    assert [calls(task, job_id) for task, job_id, _, _ in jobs[:2] + jobs[6:7]] == [1, 1, 1]
    errors = [line for line in worker.text().splitlines() if "Traceback" in line]
    assert errors == []


@on_one_broker
def test_update_waits_for_create(start: Callable[..., Worker], sender: Celery, state: State) -> None:
    worker = start(concurrency=2)
    early, never, first = uuid4().hex, uuid4().hex, uuid4().hex
    sender.send_task("modify", kwargs={"account": "a"}, task_id=early)
    sender.send_task("modify_soon", kwargs={"account": "b"}, task_id=never)
    until(lambda: state.inbox(early), 60, f"the update waits; see {worker.log}")
    assert (state.inbox(early).attempts, state.fence(early)) == (0, "waiting")
    sender.send_task("create", kwargs={"account": "a"}, task_id=first)
    for job_id in (early, never):
        until(lambda job_id=job_id: state.settled(job_id), 60, f"{job_id} ends; see {worker.log}")
    assert (state.fence(early), state.effects(early), state.letter(early)) == ("done", 1, None)
    letter = state.letter(never)
    assert (letter.reason, letter.attempts, state.effects(never)) == ("not_ready", 1, 0)
    # The wait is bounded, and its repeated attempts collapse into one entry of the dead letter.
    [failure] = letter.failures
    assert failure["times"] > 1
