"""Tell how each worker is doing, and drain or resume one."""

from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Literal

from harness.core.errors import Refused
from harness.core.quoting import escape
from harness.ops.access.identity import Permission
from harness.ops.access.scope import Collaborator, Then, noop
from harness.ops.errors import requiring_audit
from harness.ops.jobs import remote
from harness.store.audit import Action
from harness.store.monitoring.activity import Activity
from harness.store.state import ALIVE

#: Seconds for which a worker stays listed after its last report, unless it has shut down.
LISTED_FOR = 3600.0
#: Seconds to wait for a worker to confirm a command.
REPLY_TIMEOUT = 10.0

WorkerState = Literal["consuming", "drained", "stopping", "not consuming", "not responding"]


@dataclass(frozen=True, slots=True)
class WorkerStatus:
    """A worker, as of its last report.

    One that is `not consuming` has lost its event loop or its broker.
    `queues`, `busy` and `held` require access to every task. With
    `is_name_shared`, several workers have just reported under this name, and these are the figures of one.
    """

    name: str
    state: WorkerState
    seen_at: datetime
    started_at: datetime | None
    versions: dict[str, str] | None
    pool: str | None
    concurrency: int | None
    queues: list[str] | None
    busy: int | None
    held: int | None
    is_name_shared: bool

    @property
    def is_unhealthy(self) -> bool:
        return self.state in ("not consuming", "not responding")


class Workers(Collaborator):
    """Query and steer the service's workers."""

    def find(self) -> list[WorkerStatus]:
        """Return the workers, the unhealthy ones first."""
        return sorted(map(self._load, self.read_reports()), key=lambda worker: not worker.is_unhealthy)

    def read_reports(self) -> list[dict[str, Any]]:
        """Return the last report of each worker that has not shut down. They are not limited to the scope."""
        self.scope.require(Permission.view)
        activity = Activity(self.store.schema)
        with self.scope.begin() as session:
            reports = activity.read_latest(session, self.service, LISTED_FOR) if activity.exists(session) else []
        return [report for report in reports if not report.get("is_stopped")]

    @requiring_audit()
    def set_drained(self, name: str, is_drained: bool, reason: str | None = None, *, then: Then = noop) -> WorkerStatus:
        """Make a worker stop consuming its queues, or resume. It still runs the tasks that it holds.

        Raises:
            Refused: The worker is unknown, or it or the broker did not answer.
        """
        self.scope.require(Permission.view, Permission.steer, Permission.platform)
        if (worker := next((each for each in self.find() if each.name == name), None)) is None:
            raise Refused(f"No worker {escape(name)} has reported in the last hour.")
        with self.scope.begin() as session:  # first, because the command cannot be rolled back
            self.scope.audit_action(session, Action.drained if is_drained else Action.undrained, reason, worker=name)
        if not remote.send(self.harness, "harness_drain", [name], REPLY_TIMEOUT, is_drained=is_drained):
            raise Refused(f"{escape(name)} did not confirm the command, but may still obey it. {remote.SILENCE}")
        with self.scope.begin() as session:
            then(session, worker)
        return worker

    def _load(self, report: dict[str, Any]) -> WorkerStatus:
        is_shown = self.scope.sees_everything
        held = [part["total"] for state, part in report.get("unfinished", {}).items() if state != "running"]
        return WorkerStatus(
            name=report["name"],
            state=_get_state(report),
            seen_at=report["seen_at"],
            started_at=datetime.fromtimestamp(report["started"], UTC) if "started" in report else None,
            versions=report.get("versions"),
            pool=report.get("pool"),
            concurrency=report.get("concurrency"),
            queues=[*report["queues"]] if is_shown else None,
            busy=report.get("busy") if is_shown else None,
            held=sum(held) if is_shown and held else None,
            is_name_shared=report["is_name_shared"],
        )


def _get_state(report: dict[str, Any]) -> WorkerState:
    if report["age"] > ALIVE:
        return "not responding"
    if report.get("is_stopping"):
        return "stopping"
    if report.get("is_stalled"):
        return "not consuming"
    return "drained" if report.get("is_drained") else "consuming"
