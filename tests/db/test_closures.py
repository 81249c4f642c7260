"""An after-commit callback never gets a library's object in an outdated state."""

from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from harness.db.closures import Snapshot


def test_executor_that_was_shut_down_stays_shut_down():
    with ThreadPoolExecutor(1) as executor:
        executor.submit(int).result()
        callback = Snapshot(partial(executor.submit, int))
        callback.take()
    assert callback.settle() is None
    with pytest.raises(RuntimeError, match="after shutdown"):
        callback()
