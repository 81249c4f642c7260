"""The shared memory through which a bundle reports its progress."""

import os

import pytest

from harness.features.bundles.progress import SLOT_BYTES, BundleProgress, map_progress_memory


@pytest.mark.process
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
@pytest.mark.parametrize(("is_worker", "seen"), [(False, [b"reply"]), (True, [])])
def test_replies_come_from_pool_processes_but_not_from_other_workers(is_worker, seen):
    map_progress_memory()
    progress = BundleProgress.allocate()
    if not (pid := os.fork()):
        try:
            if is_worker:
                map_progress_memory()
            BundleProgress(progress.slot).publish(b"reply")
        finally:
            os._exit(0)
    os.waitpid(pid, 0)
    assert progress.replies() == seen


def test_reply_that_does_not_fit_is_not_published():
    map_progress_memory()
    progress = BundleProgress.allocate()
    assert [progress.publish(reply) for reply in (b"first", bytes(3 * SLOT_BYTES))] == [True, False]
    assert progress.replies() == [b"first"]
