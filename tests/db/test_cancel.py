"""The wait for the statements of stopped tasks."""

from harness.db.cancel import TIMEOUT, WaitLimit


def test_wait_is_short_only_after_one_that_was_in_vain():
    limit = WaitLimit()
    timeouts = []
    for has_ended in (True, False, False, True):
        assert limit.wait(lambda timeout, result=has_ended: timeouts.append(timeout) or result) == has_ended
    assert [timeout == TIMEOUT for timeout in timeouts] == [True, True, False, False]
