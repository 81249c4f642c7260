"""Merge unique jobs in the relay, before they reach the broker."""

from collections.abc import Collection, Sequence
from contextlib import suppress

from harness.db.dbapi.direct import DirectSql
from harness.delivery.types import JobSpec
from harness.features.unique.merging import Merger
from harness.features.unique.queries import Line, UniqueJobs
from harness.features.unique.step import UniqueStep, build_send
from harness.relay.prefilter import RelayFilter, UnsentJob
from harness.store.leases.locks import take_lock

#: Milliseconds for which the relay waits for a row lock.
LOCK_WAIT_MS = 250
#: Seconds for which the relay waits for another merge of the same key.
KEY_WAIT = 1.0


class UniqueFilter(RelayFilter):
    """Registers the keys of a batch's jobs, and merges those that share one."""

    def handles(self, spec: JobSpec) -> bool:
        return spec.find_step(UniqueStep) is not None

    def build_keys(self, job: UnsentJob) -> str | None:
        with suppress(Exception):  # the application's key function can raise anything, which a worker will report
            if step := job.spec.find_step(UniqueStep):
                return step.get_name(job.row, job.content.arguments)
        return None

    def divert(self, jobs: Sequence[UnsentJob]) -> Collection[int]:
        if not (jobs := [job for job in jobs if job.content.is_plain]):
            return ()
        with self.database.begin("register_unique") as session:
            if not self.store.get(UniqueJobs).exists(session):
                return ()
        specs = {job.spec.task: job.spec for job in jobs}.values()
        self._merge({line for spec in specs for line in self._register(spec, jobs)})
        row_ids = [job.row.id for job in jobs]
        with self.database.begin("find_unmerged") as session:  # another relay or a worker may also have merged rows
            return {*row_ids}.difference(self.store.get(UniqueJobs).find_unchanged(session, row_ids))

    def _register(self, spec: JobSpec, jobs: Sequence[UnsentJob]) -> Collection[Line]:
        """Record the keys of one task's jobs, and return their lines that have several jobs."""
        sends = [
            build_send(job.row, job.keys, job.content.sent_at or job.row.created_at)
            for job in jobs
            if job.spec is spec and job.keys
        ]
        with self.database.begin("register_unique") as session:
            self.store.fence.set_lock_timeout(session, LOCK_WAIT_MS)
            self.store.get(UniqueJobs).register_unsent(session, spec.service, sends, spec.remember)
            return self.store.get(UniqueJobs).find_crowded(session, spec.service, {send.name for send in sends})

    def _merge(self, lines: Collection[Line]) -> None:
        for line in lines:
            with self.database.begin("merge_unique") as session:
                self.store.fence.set_lock_timeout(session, LOCK_WAIT_MS)
                # Another relay may be merging the same burst. Giving up at once would send this batch to the workers.
                if not take_lock(DirectSql.of(session), f"{self.service}/{line.name}", KEY_WAIT):
                    session.rollback()
                    return
                Merger(session, self.store, "relay", self.prefilter.highest_first).merge(line)
