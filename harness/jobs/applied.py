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

    def __init__(self, result: EagerResult, task: str) -> None:
        vars(self).update(vars(result))
        self._task = task

    def __getattribute__(self, name: str) -> Any:
        if name in ("state", "status", "result", "info", "traceback", "_cache"):  # every other method reads these
            self.is_read = True
        return super().__getattribute__(name)


def raise_unread(results: list[FailedResult]) -> None:
    """Raise the error of the first result that nobody has read."""
    for result in results:
        if not result.is_read:
            error: BaseException = vars(result)["_result"]
            error.add_note(_UNREAD.format(result._task))
            raise error
