"""Read the state of a service's processes, queues and schedule."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, cast

from harness.admin import steer
from harness.admin.errors import requiring_audit
from harness.admin.identity import Permission
from harness.admin.queues import QueueSearch, QueueStats, get_queue_names, measure_queues, search_queues
from harness.admin.scope import Collaborator, Then, noop
from harness.admin.steer import Scheduled, schedule
from harness.jobs.enqueue import Enqueues
from harness.store.activity import Activity
from harness.store.heartbeats import Heartbeat


class System(Collaborator):
    """Query workers, queues and beat."""

    def heartbeats(self) -> list[Heartbeat]:
        """Return the heartbeats of relays, receivers and beat, newest first."""
        self.scope.require(Permission.view)
        with self.scope.begin() as session:
            heartbeats = self.store.heartbeats
            return heartbeats.seen(session, self.service) if heartbeats.exists(session) else []

    def workers(self) -> list[dict[str, Any]]:
        """Return the live workers, each with the running jobs that the identity may see."""
        self.scope.require(Permission.view)
        activity = Activity(self.store.schema)
        with self.scope.begin() as session:
            workers = activity.live_workers(session, self.service) if activity.exists(session) else []
        for worker in workers:
            # Reports carry no arguments, so a running job's level is unknown.
            visible = [job for job in worker["running"] if self.scope.may(Permission.view, job["tenant"])]
            worker["running"] = [
                job if self.scope.may(Permission.view_payload, job["tenant"]) else job | {"job_id": None}
                for job in (visible if self.scope.sees_all_levels else ())
            ]
            if not self.scope.sees_everything:
                worker |= {"busy": None, "completed": None, "retried": None, "queues": {}}
        return workers

    def queues(self, extra: Iterable[str] = ()) -> list[QueueStats]:
        """Return the depth and latency of the app's queues, and of those in `extra`."""
        self.scope.require(Permission.view, Permission.platform)
        return self.scope.cached(
            lambda: measure_queues(self.harness, {*get_queue_names(self.harness), *extra}), "queues"
        )

    def search_queues(self, job_id: str) -> QueueSearch:
        """Look for a job in every queue that the app or one of its live workers knows."""
        self.scope.require_everything(Permission.view_payload)
        consumed = (name for worker in self.workers() for name in worker["queues"])
        return search_queues(self.harness, {*get_queue_names(self.harness), *consumed}, job_id)

    def throughput(self, slots: int) -> dict[str, list[int]]:
        """Return the numbers of completed, retried and failed jobs in the last `slots` five-minute intervals."""
        self.scope.require(Permission.view, Permission.platform)
        activity = Activity(self.store.schema)

        def query() -> dict[str, list[int]]:
            with self.scope.begin() as session:
                return activity.throughput(session, self.service, slots) if activity.exists(session) else {}

        return self.scope.cached(query, "throughput", slots, grace=30.0)

    def schedule(self) -> list[Scheduled]:
        """Return the beat schedule, sorted by name."""
        self.scope.require(Permission.view)
        return schedule(self.harness)

    @requiring_audit()
    def run_scheduled(self, entry: str, reason: str | None = None, *, then: Then = noop) -> str:
        """Run an entry of the beat schedule once, and return the job ID."""
        self.scope.require(Permission.view, Permission.steer, Permission.platform)
        return steer.run_scheduled(cast(Enqueues, self.harness), entry, self.actor, reason, then=then)
