"""`atomic=`, `defer_commits=`, `send_on_commit=` and `together=`: when a job's writes and sends commit."""

from typing import Annotated, Any

from pydantic import Field

from harness.core.errors import SignatureError, UsageError
from harness.jobs.options.option import UNSET, Definition, NewOption, Option, no_fields
from harness.jobs.options.values import Flag
from harness.jobs.transactions import find_early_commit

#: Maximum number of jobs in a shared transaction, and the default for a `Batch` handler.
MAX_TOGETHER = 255
BATCH_SIZE = 100


def _check_atomic(atomic: bool, definition: Definition) -> None:
    if atomic:
        return
    for name, key in definition.signature.injected.items():
        if key == "session":
            raise SignatureError(
                f"{definition.name}: a job with atomic=False has no transaction, so it cannot take the session "
                f"{name!r}. Remove that parameter and open your own sessions, or remove atomic=False."
            )
    if find_early_commit(definition.job, definition.signature, ("commit",)):
        raise UsageError(
            f"{definition.name}: job.commit() cannot be combined with atomic=False. Commit your own transaction."
        )


ATOMIC = NewOption(
    name="atomic",
    type=bool,
    default=True,
    expected="True or False",
    doc="set to `False` to run the handler as on plain Celery, with its own commits and no enclosing transaction. It "
    "runs at least once: `harness.once()` makes a write happen exactly once.",
    conflicts={
        "defer_commits": "With atomic=False, commits are real. Remove defer_commits.",
        "together": "Such a job has no transaction to share.",
    },
    check=_check_atomic,
)


class _SendOnCommit(Option):
    def find(self, job: Any) -> Any:
        value = super().find(job)
        return UNSET if hasattr(value, "__get__") else value  # the application's method or property


DEFER_COMMITS = Option(
    name="defer_commits",
    type=bool,
    default=False,
    expected="True or False",
    doc="set to `True` to turn the handler's `commit()` calls into savepoints instead of rejecting them.",
    shares_transaction=True,
    from_plain_classes=True,
)
SEND_ON_COMMIT = _SendOnCommit(
    name="send_on_commit",
    type=Flag | None,
    default=None,
    expected="True, False, or None to follow harness_send_on_commit",
    doc="whether tasks that the handler sends are published only if it commits. Defaults to `harness_send_on_commit`.",
    shares_transaction=True,
    fields=no_fields,
    from_plain_classes=True,
)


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
