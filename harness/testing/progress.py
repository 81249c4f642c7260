"""Record the progress that jobs report in a test, and cancel them at a chosen point."""

from harness.db.dbapi.direct import DirectSql
from harness.features.status.queries import Finish, Statuses
from harness.outcomes.status import Progress
from harness.schema.tables import Tables
from harness.store.fence import Key
from harness.store.running.stop_requests import JobColumns, StopRequest

_MESSAGE = "by test: cancel_at() was reached"


class RecordingStatuses(Statuses):
    """Keeps reports and cancellations in memory, because on the test's connection they roll back with the job."""

    def __init__(self, tables: Tables) -> None:
        super().__init__(tables)
        self.reports: list[Progress] = []
        #: The amount of progress at which to cancel the next job that reports it.
        self.threshold: float | None = None
        self._cancelled: set[Key] = set()

    def report(self, sql: DirectSql, key: Key, run: int, progress: Progress) -> StopRequest | None:
        self.reports.append(progress)
        if self.threshold is not None and progress.done >= self.threshold:
            self.threshold = None
            self._cancelled.add(key)
        return super().report(sql, key, run, progress) or self._find(key)

    def get_request(self, sql: DirectSql, key: Key) -> StopRequest | None:
        return super().get_request(sql, key) or self._find(key)

    def lock_outcome(self, sql: DirectSql, owner: JobColumns) -> StopRequest | None:
        return super().lock_outcome(sql, owner) or self._find(owner.key)

    def finish(
        self, sql: DirectSql, owner: JobColumns, result: bytes | None, *, unless_cancelled: bool, run: int | None = None
    ) -> Finish:
        if unless_cancelled and owner.key in self._cancelled:
            return Finish(is_stored=False, is_released=False)
        return super().finish(sql, owner, result, unless_cancelled=unless_cancelled, run=run)

    def clear_request(self, sql: DirectSql, key: Key) -> None:
        self._cancelled.discard(key)
        super().clear_request(sql, key)

    def _find(self, key: Key) -> StopRequest | None:
        return StopRequest(_MESSAGE, binding=False) if key in self._cancelled else None
