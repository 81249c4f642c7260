"""`validate=` and `inject_into_call=`: how arguments reach the handler."""

from harness.arguments.hints import read_signature
from harness.core.errors import UsageError
from harness.jobs.options.option import Definition, Option, no_fields
from harness.jobs.options.values import Flag


def _check_call(is_injected: bool, definition: Definition) -> None:
    """Reject a `__call__` that names an injected parameter, unless the job or a base class has set the option."""
    classes = [vars(owner) for owner in definition.job.__mro__ if not owner.__module__.startswith("harness.")]
    if any("inject_into_call" in attributes for attributes in classes):
        return
    for call in (attributes["__call__"] for attributes in classes if "__call__" in attributes):
        if names := sorted(read_signature(call).parameters.keys() & definition.signature.injected):
            raise UsageError(
                f"{definition.name}: {call.__qualname__} has the parameter {names[0]!r}, but receives only the "
                "arguments that were sent. Set inject_into_call = True on that class."
            )


VALIDATE = Option(
    name="validate",
    type=Flag,
    default=True,
    expected="True or False",
    doc="set to `False` to pass arguments through without checking or converting them.",
    shares_transaction=True,
    fields=no_fields,
    attribute="_validate_arguments",
)
INJECT_INTO_CALL = Option(
    name="inject_into_call",
    type=Flag,
    default=False,
    expected="True or False",
    doc="set to `True` if a custom `__call__` needs the injected arguments and the defaults. It must pass them on.",
    check=_check_call,
    shares_transaction=True,
    fields=no_fields,
    from_plain_classes=True,
)
