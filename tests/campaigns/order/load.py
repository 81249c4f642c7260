"""Producers that each enqueue numbered jobs for their own keys, in transactions of varying size."""

from __future__ import annotations

import random
import threading
from typing import Any

from celery import Celery
from sqlalchemy import create_engine
from sqlalchemy.engine import make_url
from sqlalchemy.orm import Session

from harness import Harness, Job


class Producer:
    """A producer with its own app and connections, like a web process."""

    def __init__(self, url: str) -> None:
        self.app = Celery("order-producer", broker="memory://", set_as_current=False)
        self.app.conf.update(task_default_queue="jobs")
        self.harness = Harness(self.app, service="tests", database_url=url)
        self.engine = create_engine(make_url(url).set(drivername="postgresql+psycopg2"), pool_size=8)

        @self.harness.job(name="numbered", shared=False)
        def numbered(
            session: Session, job: Job, key: str, number: int, fails: float = 0.0, pause: float = 0.0
        ) -> None: ...

        @self.harness.job(name="dies_and_blocks", shared=False)
        def blocking(session: Session, job: Job, key: str) -> None: ...

        @self.harness.job(name="alone", shared=False)
        def alone(session: Session, job: Job) -> None: ...

        self.alone: Any = alone
        self.numbered: Any = numbered
        self.blocking: Any = blocking

    def call(self, key: str, number: int, **more: float) -> Any:
        call = self.numbered.s(key=key, number=number, **more)
        return call.set(task_id=f"{key}-{number}", ordering_key=key)

    def put(self, session: Session, key: str, number: int, **more: float) -> None:
        self.harness.enqueue(session, self.call(key, number, **more))

    def close(self) -> None:
        self.engine.dispose()
        self.harness.close()


def name_keys(count: int) -> list[str]:
    return [f"key-{number:03}" for number in range(count)]


def produce(producer: Producer, keys: list[str], each: int, fails: float, seed: int, over: threading.Event) -> None:
    """Enqueue `each` jobs per key. One transaction in ten is rolled back and retried."""
    rng = random.Random(seed)
    at = dict.fromkeys(keys, 0)
    while at and not over.is_set():
        chosen = rng.sample(sorted(at), min(len(at), rng.randint(1, 20)))
        calls = []
        after = dict(at)
        for key in chosen:
            for _ in range(rng.randint(1, 5)):
                if after[key] < each:
                    calls.append(producer.call(key, after[key], fails=fails))
                    after[key] += 1
        with Session(producer.engine) as session:
            producer.harness.enqueue_many(session, calls)
            if rng.random() < 0.1:
                session.rollback()
                continue
            session.commit()
        at = {key: number for key, number in after.items() if number < each}
