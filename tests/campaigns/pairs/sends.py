"""Each way of sending a case's jobs."""

from __future__ import annotations

import json
import time
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from functools import cache
from typing import Any

from celery import beat, chord, group, signals
from sqlalchemy import text

from tests.campaigns.pairs.app import app, companion, engine, fails, harness, transaction
from tests.campaigns.pairs.case import BULK, COUNTDOWN, URGENT, Case

_ENQUEUE = """
SELECT FROM core.enqueue(service => 'pairs', task => :task, queue => :queue, args => :args, job_id => :id,
    consumer => :consumer)
"""


@dataclass
class Send:
    """One job. `at` is read before it is sent, and `follower` is the note of the companion that comes after it."""

    number: int
    id: str
    key: str
    queue: str = URGENT
    at: float = field(default_factory=time.time)
    delay: float = 0.0
    priority: int | None = None
    follower: str | None = None


@cache
def _start_beat() -> beat.Scheduler:
    service = beat.Service(app, scheduler_cls="celery.beat:Scheduler")
    signals.beat_init.send(sender=service)
    return service.scheduler


class Sender:
    """Sends the jobs of one case. Each public method but `send` is a value of the factor `send`."""

    def __init__(self, case: Case) -> None:
        self.case, self.task = case, app.tasks[case.name]
        self.sends: list[Send] = []

    def send(self, count: int) -> None:
        """Send `count` more jobs, over two keys."""
        jobs = [self._add("ab"[index % 2]) for index in range(count)]
        if self.case.send in ("group", "chord_member"):
            getattr(self, self.case.send)(jobs)
        else:
            for job in jobs:
                getattr(self, self.case.send)(job)

    def _add(self, key: str, queue: str = URGENT) -> Send:
        number = len(self.sends)
        self.sends.append(Send(number, f"{self.case.name}-{number}", key, queue))
        return self.sends[-1]

    def _args(self, job: Send) -> list[str]:
        note = self.case.note(job.number)
        return [note] if self.case.has("together/batch") else [job.key, note]

    def _signature(self, job: Send) -> Any:
        return self.task.si(*self._args(job)).set(task_id=job.id)

    def _before(self, job: Send) -> Any:
        return companion.si(self.case.name, f"before {job.id}")

    def _after(self, *jobs: Send) -> Any:
        note = f"after {jobs[0].id}"
        for job in jobs:
            job.follower = note
        return companion.si(self.case.name, note)

    def delay(self, job: Send) -> None:
        job.id = self.task.delay(*self._args(job)).id

    def countdown(self, job: Send) -> None:
        job.delay = COUNTDOWN
        self._signature(job).apply_async(countdown=COUNTDOWN)

    def expires(self, job: Send) -> None:
        self._signature(job).apply_async(expires=3600)

    def expired(self, job: Send) -> None:
        now = datetime.now(UTC)
        self._signature(job).apply_async(eta=now + timedelta(seconds=1), expires=now + timedelta(seconds=0.5))

    def two_queues(self, job: Send) -> None:
        for each in (job, self._add(job.key, BULK)):
            self._signature(each).apply_async(queue=each.queue)

    def enqueue_two_queues(self, job: Send) -> None:
        with transaction() as session:
            for each in (job, self._add(job.key, BULK)):
                harness.enqueue(session, self._signature(each).set(queue=each.queue))

    def priority(self, job: Send) -> None:
        job.priority = (3, 3, 6, 6)[job.number % 4]
        self._signature(job).apply_async(priority=job.priority)

    def twice(self, job: Send) -> None:
        for _ in range(2):
            self._signature(job).apply_async()

    def by_name(self, job: Send) -> None:
        app.send_task(self.case.name, self._args(job), task_id=job.id)

    def enqueue(self, job: Send) -> None:
        with transaction() as session:
            harness.enqueue(session, self._signature(job), tenant="acme")

    def ordered(self, job: Send) -> None:
        with transaction() as session:
            harness.enqueue(session, self._signature(job), ordering_key=f"{self.case.name}:{job.key}")

    def sending(self, job: Send) -> None:
        with transaction() as session, harness.sending(session):
            self.delay(job)

    def sql(self, job: Send) -> None:
        values = {"task": self.case.name, "queue": job.queue, "args": json.dumps(self._args(job)), "id": job.id}
        with engine.begin() as connection:
            connection.execute(text(_ENQUEUE), values | {"consumer": getattr(self.task, "consumer", None)})

    def beat(self, job: Send) -> None:
        scheduler = _start_beat()
        entry = scheduler.add(name=job.id, task=self.case.name, schedule=timedelta(hours=1), args=self._args(job))
        job.id = scheduler.apply_async(entry).id

    def chain_first(self, job: Send) -> None:
        (self._signature(job) | self._after(job)).apply_async()

    def chain_last(self, job: Send) -> None:
        (self._before(job) | self._signature(job)).apply_async()

    def group(self, jobs: list[Send]) -> None:
        group([self._signature(job) for job in jobs]).apply_async()

    def chord_member(self, jobs: list[Send]) -> None:
        chord([self._signature(job) for job in jobs], self._after(*jobs)).apply_async()

    def chord_body(self, job: Send) -> None:
        chord([self._before(job), companion.si(self.case.name, f"also before {job.id}")], self._signature(job)).delay()

    def link(self, job: Send) -> None:
        self._before(job).apply_async(link=self._signature(job))

    def errback(self, job: Send) -> None:
        fails.apply_async(link_error=self._signature(job))
