"""A pool process that is forked while one of the harness's threads holds a lock still runs its tasks."""

import os
import select

import pytest

from tests.features.tracking.shop import Shop
from tests.rigs.workers import until

GATED_MODULE = """
import os, pathlib, time

(gate := pathlib.Path(os.environ["FOLDER"], "importing")).touch()
while gate.exists():
    time.sleep(0.05)
IS_COMPLETE = True
"""


@pytest.fixture
def shop(redis_url, database, tmp_path):
    (tmp_path / "gated_module.py").write_text(GATED_MODULE)
    with Shop(redis_url, database, tmp_path, app="tests.worker.pool.forking_app") as made:
        yield made


def hold(shop, lock):
    shop.environment["HOLDS"] = lock
    worker = shop.start(concurrency=1, worker_max_tasks_per_child=1)
    worker.wait_for_log("elected to run the relay")
    worker.find_sidecar("relay").kill()


def recycle(shop):
    (forks := shop.folder / "forks").unlink(missing_ok=True)
    until(shop.send(None).successful, 60)
    until(forks.exists, 60)


def test_task_imports_a_module_that_was_being_imported_at_the_fork(shop):
    hold(shop, "module")
    until((gate := shop.folder / "importing").exists, 60)
    recycle(shop)
    result = shop.send("imports", "import")
    assert shop.client.control.ping(timeout=20, limit=1), "the event loop does not wait for the import"
    gate.unlink()
    until(result.successful, 60)


def test_import_that_never_ends_does_not_stop_the_pool(shop):
    shop.environment["GIVE_UP_AFTER"] = "1"
    hold(shop, "module")
    until((shop.folder / "importing").exists, 60)
    recycle(shop)
    until(shop.send("next").successful, 60)


@pytest.mark.parametrize("lock", ["module in another thread", "module in another thread's job"])
def test_import_in_a_thread_of_the_application_delays_no_process(shop, lock):
    shop.environment["GIVE_UP_AFTER"] = "3600"
    hold(shop, lock)
    until((shop.folder / "importing").exists, 60)
    recycle(shop)
    until(shop.send("next").successful, 60)


def test_task_logs_to_a_file_that_was_being_written_at_the_fork(shop):
    os.mkfifo(path := shop.folder / "audit")
    with open(os.open(path, os.O_RDWR | os.O_NONBLOCK), "rb", buffering=0) as pipe:
        hold(shop, "stream")
        assert select.select([pipe], [], [], 60)[0]
        recycle(shop)
        until(lambda: b"\n" in (pipe.read() or b""), 60, "the end of the thread's line")
        until(shop.send("logs", "log").successful, 60)
        assert pipe.read() == b"from the task\n"
