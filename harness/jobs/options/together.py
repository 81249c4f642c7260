"""`together=`: several jobs in one transaction."""

from typing import Annotated, Any

from pydantic import Field

from harness.jobs.options.option import Definition, Option

#: Maximum number of jobs in a shared transaction, and the default for a `Batch` handler.
MAX_TOGETHER = 255
BATCH_SIZE = 100


def _build_together(size: int | None, definition: Definition) -> dict[str, Any]:
    return {"together": size or (BATCH_SIZE if definition.signature.batch_parameter else 0)}


TOGETHER = Option(
    name="together",
    type=Annotated[int, Field(ge=2, le=MAX_TOGETHER)] | None,
    default=None,
    expected=f"a whole number from 2 to {MAX_TOGETHER}, or None",
    doc="maximum number of jobs that share a transaction. If one fails, each runs alone. Defaults to "
    f"{BATCH_SIZE} for a handler that takes a `Batch`.",
    shares_transaction=True,
    fields=_build_together,
)
