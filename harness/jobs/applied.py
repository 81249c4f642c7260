"""Fail a job that has run another one with `apply()`, and has never looked at its failure."""

from typing import Any

from celery.result import EagerResult

_UNREAD = (
    "This error comes from {}.apply(), whose result the calling job never read. To go on without that job, check the "
    "result, as with .failed()."
)


class FailedResult(EagerResult):
    """The result of a failed `apply()`, which notices that its state or error is read."""

    is_read = False

    def __init__(self, result: EagerResult, task: str, group_id: str | None) -> None:
        vars(self).update(vars(result))
        self._task = task
        self._group_id = group_id

    def __getattribute__(self, name: str) -> Any:
        if name in ("state", "status", "result", "info", "traceback", "_cache"):  # every other method reads these
            self.is_read = True
        return super().__getattribute__(name)


def raise_unread(results: list[FailedResult]) -> None:
    """Raise the error of the first result that nobody has read.

    One result stands for the others of its task or group, because `any()` and a group's `failed()` stop at the first.
    """
    read_tasks = {result._task for result in results if result.is_read}
    read_groups = {result._group_id for result in results if result.is_read} - {None}
    for result in results:
        if result._task not in read_tasks and result._group_id not in read_groups:
            error: BaseException = vars(result)["_result"]
            error.add_note(_UNREAD.format(result._task))
            raise error
