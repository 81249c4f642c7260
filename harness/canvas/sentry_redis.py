"""Send a Redis command without building a span that Sentry would discard.

Sentry's Redis integration describes every command, even in a trace that is not sampled. That takes longer than sending
it. Only the harness's own commands come through here, and they leave no breadcrumb in such a trace.
"""

import inspect
import sys
from collections.abc import Callable
from functools import lru_cache
from types import FunctionType, MethodType
from typing import Any


def execute_command(client: Any, *command: Any) -> Any:
    """Call `client.execute_command`. Any other library's instrumentation still sees the command."""
    execute = client.execute_command
    inner = _find_inner(execute.__func__) if type(execute) is MethodType else None
    return inner(client, *command) if inner is not None and _is_unsampled() else execute(*command)


def _find_inner(execute: Any) -> Callable[..., Any] | None:
    """Return the function that Sentry has wrapped, if `execute` is its wrapper."""
    if type(execute) is not FunctionType or not execute.__globals__.get("__name__", "").startswith("sentry_sdk."):
        return None
    return _read_closure(execute).get("old_execute_command")


@lru_cache(maxsize=4)
def _read_closure(function: FunctionType) -> dict[str, Any]:
    return dict(inspect.getclosurevars(function).nonlocals)


def _is_unsampled() -> bool:
    span = sys.modules["sentry_sdk"].get_current_span()
    return span is not None and not span.sampled  # with tracing off, sentry-sdk 3 leaves it as None
