"""After a crash, a callback must get a result that is not JSON, or leave a dead letter."""

from contextlib import closing

import pytest

from harness.testing import failpoints
from tests.canvas.helpers import CanvasClient
from tests.rigs.workers import Worker, until

PICKLE = {"task_serializer": "pickle", "result_serializer": "pickle", "accept_content": ["json", "pickle"]}


@pytest.fixture
def crashed_chain(redis_url, database, state, tmp_path, no_redelivery):
    """Kill the process of a chain's first job after its commit, and wait until the worker has dealt with that."""
    environment = {failpoints.VARIABLE: str(tmp_path), "C_FORCE_ROOT": "1"}
    worker = Worker(redis_url, database, tmp_path / "worker.log", environment=environment, **PICKLE)
    worker.app = "tests.canvas.pickling_jobs"
    worker.start()
    with closing(CanvasClient(redis_url, redis_url, state, tmp_path)) as producer:
        producer.arm("after_commit", "process", "first")
        (producer.s("divide", task_id="first") | producer.s("show", task_id="second")).apply_async()
        producer.fired("after_commit")
    until(lambda: state.effects("second") or state.letters() or worker.has_logged("is not JSON serializable"), 60)
    yield
    worker.end()


@pytest.mark.xfail(strict=True, reason="the fence stores only a JSON result, and the next delivery merely logs that")
def test_chain_with_a_pickled_result_continues_or_leaves_a_dead_letter(crashed_chain, state):
    assert state.effects("second") or state.letters()
