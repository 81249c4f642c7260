"""`on_expired=`: the handling of a job whose `expires` time passes before it starts."""

from typing import Literal

from harness.jobs.options.option import NewOption

ON_EXPIRED = NewOption(
    name="on_expired",
    type=Literal["dead_letter", "drop"],
    default="dead_letter",
    expected='"dead_letter" or "drop"',
    doc='set to `"drop"` to let the job expire without a dead letter, as a plain task does. This suits a sweep whose '
    "next run does the same work. A retry that expires always leaves one.",
    shares_transaction=True,
    fields=lambda value, definition: {"drops_expired": value == "drop"},
)
