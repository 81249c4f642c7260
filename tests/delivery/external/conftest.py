"""Fixtures for jobs with external effects."""

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from harness.core.ids import idempotency_key
from tests.delivery.external.service import Service
from tests.rigs.workers import ForkedWorker, Worker


class ExternalWorker(ForkedWorker):
    app = "tests.delivery.external.jobs"


@pytest.fixture
def service() -> Iterator[Service]:
    with Service().running() as service:
        yield service


@pytest.fixture
def calls(service: Service) -> Callable[[str, str], int]:
    """Return a function that counts the remote calls for `(task, job_id)`."""

    def count(task: str, job_id: str) -> int:
        return service.calls[idempotency_key(f"tests/{task}", job_id)]

    return count


@pytest.fixture
def start(broker_url: str, database: str, state: Any, tmp_path: Any) -> Iterator[Callable[..., Worker]]:
    started: list[Worker] = []

    def make(**options: Any) -> Worker:
        worker = ExternalWorker(broker_url, database, tmp_path / f"worker{len(started)}.log", **options)
        started.append(worker)
        return worker.start()

    yield make
    for worker in started:
        worker.end()
