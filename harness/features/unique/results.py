"""Give the jobs that were merged or skipped a state in the result backend, so that `get()` on their results returns."""

from __future__ import annotations

from typing import TYPE_CHECKING

from celery import states
from celery.exceptions import TaskRevokedError

if TYPE_CHECKING:
    from harness.canvas.step import FinishedJob
from harness.features.unique.queries import UniqueJobs


def share_result(job: FinishedJob, result: object, state: str, traceback: str | None = None) -> None:
    """Store a unique job's result, or its error, under the IDs of the jobs that were merged into it."""

    def store() -> None:
        with job.harness.database.begin("read_merged") as session:
            merged = job.harness.store.get(UniqueJobs).list_merged_into(session, job.delivery.key)
        for job_id in merged:
            job.backend.store_result(job_id, result, state, traceback=traceback)

    if job.is_stored():
        job.best_effort(store)


def store_skipped(job: FinishedJob) -> None:
    """Mark a unique job that did not run as revoked, if that is because it was skipped."""

    def store() -> None:
        key = job.delivery.key
        service = job.delivery.arrival.service
        with job.harness.database.begin("read_merged") as session:
            found = job.harness.store.get(UniqueJobs).find_merged(session, service, [key.job_id])
        for skipped in (each for each in found if each.skipped and each.consumer == key.consumer):
            job.backend.store_result(key.job_id, TaskRevokedError(str(skipped)), states.REVOKED, request=job.request)
            share_result(job, TaskRevokedError(str(skipped)), states.REVOKED)

    if job.is_stored():
        job.best_effort(store)
