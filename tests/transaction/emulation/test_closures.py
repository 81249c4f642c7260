"""An after-commit callback never gets a library's object in an outdated state."""

from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from harness.transaction.guesses.closures import Snapshot


def test_executor_that_was_shut_down_stays_shut_down():
    with ThreadPoolExecutor(1) as executor:
        executor.submit(int).result()
        callback = Snapshot(partial(executor.submit, int))
        callback.take()
    assert callback.settle() is None
    with pytest.raises(RuntimeError, match="after shutdown"):
        callback()


def test_replaced_item_that_cannot_be_compared_counts_as_changed():
    class Matrix:
        __hash__ = None

        def __eq__(self, other):
            raise ValueError("The truth value is ambiguous.")

    batch = [Matrix()]
    callback = Snapshot(lambda: len(batch))
    callback.take()
    assert callback.settle() is None
    batch[0] = Matrix()
    assert callback.settle() == "batch"
