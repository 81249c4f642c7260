"""`status=True`: the job can be watched and cancelled from the moment it is sent."""

from functools import partial
from typing import Any

from harness.arguments import marks
from harness.features.status.step import StatusStep
from harness.jobs.options.option import Definition, NewOption, warn_once
lazy from harness.canvas.step import encode_result  # defining a job must not create the backends' loggers

#: A larger result could exceed PostgreSQL's limits, which would fail the job at its commit.
MAX_RESULT_BYTES = 64 * 1024 * 1024


def _encode(definition: Definition, result: Any) -> bytes | None:
    if result is None:
        return None
    try:
        encoded = encode_result(marks.plain(definition.signature.write_result(result)))
    except Exception:
        encoded = b""
    if not encoded:  # failing the job would discard its work
        warn_once(f"{definition.name} returned a {type(result).__name__}, which is not JSON. Its status has no result.")
    elif len(encoded) > MAX_RESULT_BYTES:
        warn_once(f"{definition.name} returned more than {MAX_RESULT_BYTES >> 20} MiB. Its status has no result.")
        return None
    return encoded or None


def _build_fields(status: bool, definition: Definition) -> dict[str, Any]:
    if not status:
        return {}
    binding = definition.values["atomic"] and definition.values["effects"] != "external"
    return {"status": True, "steps": (StatusStep(partial(_encode, definition), binding=binding),)}


STATUS = NewOption(
    name="status",
    type=bool,
    default=False,
    expected="True or False",
    doc="set to `True` to store the job when it is sent, and to keep its progress and result for `harness.status()`. "
    "`harness.cancel()` can then stop it while it runs.",
    conflicts={"together": "Jobs that share a transaction cannot be cancelled one by one."},
    stores_sends=True,
    fields=_build_fields,
)
