"""Fail a job, or warn of it, with a message that names the line of the application."""

import logging
import sys
from typing import NoReturn

from harness.core.errors import TransactionRefused
from harness.failures.frames import is_application_file
from harness.transaction.handler import call_handler
from harness.transaction.misuse.forks import ChildProcesses
from harness.transaction.transaction import JobTransaction

log = logging.getLogger("harness")

_warned: set[str] = set()


class MisuseReporter:
    """Reports the problems of one job. Each continues the sentence "Job NAME at LINE"."""

    def __init__(self, transaction: JobTransaction, children: ChildProcesses) -> None:
        self._transaction = transaction
        self._children = children

    def report(self, problem: str, *, where: str = "") -> TransactionRefused:
        """Fail the job when its handler returns, even from a child process. Return the error."""
        error = TransactionRefused(self._describe(problem, where))
        self._transaction.guard.note_violation(error)
        if self._children.fork is not None and self._transaction.is_inherited:
            self._children.fork.write_violation(str(error))
        return error

    def reject(self, problem: str, *, where: str = "") -> NoReturn:
        """Like `report`, but also raise the error now."""
        raise self.report(problem, where=where)

    def warn(self, problem: str, *, where: str = "") -> None:
        """Log, once, what no fact shows to be wrong."""
        if (message := self._describe(problem, where)) not in _warned:
            _warned.add(message)
            log.warning("%s", message)

    def _describe(self, problem: str, where: str) -> str:
        return f"Job {self._transaction.options.task} at {where or find_caller()} {problem}"


def find_caller() -> str:
    """Return the file and line of the innermost frame of application code."""
    greenlet = sys.modules.get("greenlet")
    parent = greenlet and greenlet.getcurrent().parent  # holds the coroutine that awaits an AsyncSession
    for frame in (sys._getframe(1), getattr(parent, "gr_frame", None)):
        while frame is not None and frame.f_code is not call_handler.__code__:
            if is_application_file(frame.f_code.co_filename):
                return f"{frame.f_code.co_filename}:{frame.f_lineno}"
            frame = frame.f_back
    return "an unknown line"
