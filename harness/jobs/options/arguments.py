"""`validate=` and `inject_into_call=`: how arguments reach the handler."""

from harness.jobs.options.option import Option, no_fields
from harness.jobs.options.values import Flag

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
    type=Flag | None,
    default=None,
    expected="True, False or None",
    doc="whether a custom `__call__` also receives the injected arguments and the defaults, and passes them on. By "
    "default it does if it refers to the session or the job.",
    shares_transaction=True,
    fields=no_fields,
    from_plain_classes=True,
)
