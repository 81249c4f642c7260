"""Beat or the console records the tasks of the only worker when it vanishes, without an alert channel."""

import os
import signal

import pytest

from tests.features.history.shop import RecordingShop
from tests.features.tracking.shop import APP
from tests.rigs.forked import Forked
from tests.rigs.workers import ROOT, until

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("process", ["beat", "console"])
def test_lost_run_is_failed_until_its_worker_returns(process, redis_url, database, tmp_path):
    command = ["beat", "-s", str(tmp_path / "schedule")] if process == "beat" else ["harness", "console", "--port", "0"]
    with RecordingShop(redis_url, database, tmp_path) as shop:
        shop.app = APP
        worker = shop.start(harness_history="ids", harness_track_timeout=4)
        shop.send("succeeds", "wait", kwargs={"order_id": 4711, "password": "hidden"})
        shop.send("fails", "wait", "raise", kwargs={"order_id": 4711})
        until(lambda: len(shop.running()) == 2, 60)
        os.killpg(worker.process.pid, signal.SIGSTOP)
        other = Forked(["-A", APP, *command], ROOT, worker.environment, tmp_path / "other.log")
        try:
            lost = shop.runs(2, words="order_id=4711")
        finally:
            os.killpg(other.pid, signal.SIGKILL)
            other.wait(30)
        assert {(run.outcome, run.error_type) for run in lost} == {("failed", "WorkerVanished")}
        assert shop.dead_letter("succeeds").error_type == "WorkerVanished"
        assert "hidden" not in shop.stored_text()

        os.killpg(worker.process.pid, signal.SIGCONT)
        shop.release("succeeds")
        shop.release("fails")
        until(lambda: "WorkerVanished" not in shop.stored_text(), 120)
        corrected = {run.job_id: (run.outcome, run.error_type) for run in shop.runs(2, words="order_id=4711")}
        assert corrected == {"succeeds": ("completed", None), "fails": ("failed", "ValueError")}
