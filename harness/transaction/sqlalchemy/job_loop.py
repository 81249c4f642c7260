"""Run an `async def` handler whose transaction is on a synchronous connection."""

from collections.abc import Awaitable

from harness.transaction.transaction import JobTransaction
lazy from harness.transaction.guesses import SoftLimit


def run_on_job_loop[T](transaction: JobTransaction, awaitable: Awaitable[T]) -> T:
    """Await `awaitable` on this thread's event loop, under the job's soft time limit."""
    limit = transaction.soft_limit = SoftLimit()
    return limit.run(transaction.options.task, lambda: limit.apply_to(awaitable))
