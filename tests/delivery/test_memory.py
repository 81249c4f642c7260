"""A finished job leaves nothing for the garbage collector."""

import gc
import weakref


class Report:
    """Stands in for a large result."""


def test_result_is_freed_without_a_garbage_collection(runner):
    gc.disable()
    try:
        result = weakref.ref(runner.run(lambda session, job: Report()).result)
        assert result() is None
    finally:
        gc.enable()
