"""`can_replay=`, `max_replays=` and `max_age=`: automatic replay of dead letters."""

from collections.abc import Callable
from typing import Annotated

from pydantic import Field, NonNegativeInt

from harness.arguments.hints import read_signature
from harness.core.callables import reject_async
from harness.core.errors import UsageError
from harness.jobs.options.option import Definition, Option
from harness.jobs.options.values import Function


def _check_gate(gate: Callable[..., object] | None, definition: Definition) -> None:
    """Reject an async gate, and one that cannot be called with two positional arguments."""
    if gate is None:
        return
    reject_async(gate, f"{definition.name}: can_replay=", "session, arguments")
    try:
        signature = read_signature(gate, follow_wrapped=False)  # a decorator may supply or drop arguments
    except TypeError, ValueError:  # it has none
        return
    try:
        signature.bind("session", "arguments")
    except TypeError as error:
        raise UsageError(
            f"{definition.name}: can_replay= cannot be called with (session, arguments): {error}. Give it these two "
            "parameters."
        ) from None


CAN_REPLAY = Option(
    name="can_replay",
    type=Function | None,
    default=None,
    expected="a function of (session, arguments), or None",
    doc="a function `(session, arguments) -> bool` that allows automatic replay of a dead letter.",
    shares_transaction=True,
    check=_check_gate,
)
MAX_REPLAYS = Option(
    name="max_replays",
    type=NonNegativeInt,
    default=3,
    expected="a whole number, 0 or more",
    doc="how often `can_replay` may replay one dead letter. Defaults to 3.",
    shares_transaction=True,
)
MAX_AGE = Option(
    name="max_age",
    type=Annotated[float, Field(gt=0, allow_inf_nan=False)],
    default=7 * 86_400.0,
    expected="a positive number of seconds",
    doc="seconds for which `can_replay` may replay a dead letter. Defaults to 7 days.",
    shares_transaction=True,
)
