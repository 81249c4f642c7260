"""`defer_commits=` and `send_on_commit=`: the handling of a handler's own commits and sends."""

from typing import Any

from harness.jobs.options.option import UNSET, Option, no_fields
from harness.jobs.options.values import Flag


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
