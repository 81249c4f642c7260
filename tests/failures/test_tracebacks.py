"""A failure's traceback is Python's own, however often its places have been formatted."""

import json
import traceback

import pytest

from harness.failures.failure import classify


def divide(first, second):
    return 1 / first + 1 / second


def wrap():
    try:
        json.loads("{")
    except ValueError as error:
        raise LookupError("no order") from error


def group():
    raise ExceptionGroup("both", [catch(wrap), catch(lambda: divide(0, 1))])


def recurse(depth=10):
    return recurse(depth - 1) if depth else divide(1, 0)


def catch(function):
    try:
        function()
    except Exception as error:
        return error


@pytest.mark.parametrize("function", [wrap, group, recurse])
def test_repeated_failure_has_pythons_traceback(function):
    for error in catch(function), catch(function):
        assert classify(error).traceback == "".join(traceback.format_exception(error))


def test_failures_on_one_line_have_their_own_carets():
    errors = [catch(lambda: divide(0, 1)), catch(lambda: divide(1, 0))]
    assert [classify(each).traceback for each in errors] == ["".join(traceback.format_exception(e)) for e in errors]
