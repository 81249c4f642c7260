"""`Admin`: the single entry point for operator actions from the CLI, the HTTP API, the console and the Django admin."""

from __future__ import annotations

from harness.admin.alerting import Alerting
from harness.admin.audit_log import AuditReader
from harness.admin.bulk_operations import BulkOperations
from harness.admin.erasure import Eraser
from harness.admin.jobs import JobReader
from harness.admin.letters import DeadLetterReader
from harness.admin.limits import Limiting
from harness.admin.maintenance import Maintenance
from harness.admin.pausing import Pausing
from harness.admin.review import DeadLetterReview
from harness.admin.running import RunningJobs
from harness.admin.scope import Scope
from harness.admin.steering import JobSteering
from harness.admin.system import System
from harness.admin.tokens import AccessTokens
from harness.admin.triage import CauseTriage
from harness.deprecated.names import ADMIN_METHODS, with_old_attributes


@with_old_attributes(**ADMIN_METHODS)
class Admin(Scope):
    """Read and change a service's jobs on behalf of one identity, through one collaborator per subject.

    Every action checks its permission against the tenant of each row it touches, and commits together with its audit
    entry. Its `then` argument adds writes to that transaction.

    Raises:
        Forbidden: The identity lacks a permission.
        NotFound: The object does not exist or is hidden from the identity.
        Refused: The action is not possible in the current state. Nothing was changed.
        DatabaseUnavailable: PostgreSQL is unreachable or rejected the audit entry.
    """

    @property
    def letters(self) -> DeadLetterReader:
        """Read dead letters."""
        return DeadLetterReader(self)

    @property
    def review(self) -> DeadLetterReview:
        """Replay, edit and discard dead letters."""
        return DeadLetterReview(self)

    @property
    def bulk(self) -> BulkOperations:
        """Replay or discard many dead letters at a limited rate."""
        return BulkOperations(self)

    @property
    def triage(self) -> CauseTriage:
        """Annotate and mute causes."""
        return CauseTriage(self)

    @property
    def jobs(self) -> JobReader:
        """Read jobs and the inbox."""
        return JobReader(self)

    @property
    def running(self) -> RunningJobs:
        """Find running jobs."""
        return RunningJobs(self)

    @property
    def steering(self) -> JobSteering:
        """Enqueue, reschedule and cancel jobs."""
        return JobSteering(self)

    @property
    def pausing(self) -> Pausing:
        """Pause and resume jobs."""
        return Pausing(self)

    @property
    def limits(self) -> Limiting:
        """Read and override limits."""
        return Limiting(self)

    @property
    def system(self) -> System:
        """Read workers, queues and the schedule."""
        return System(self)

    @property
    def alerting(self) -> Alerting:
        """Read, retry and mute alerts."""
        return Alerting(self)

    @property
    def tokens(self) -> AccessTokens:
        """Manage access tokens."""
        return AccessTokens(self)

    @property
    def audit_log(self) -> AuditReader:
        """Read, verify, seal and export the audit log."""
        return AuditReader(self)

    @property
    def erasure(self) -> Eraser:
        """Erase the data of a job or a tenant."""
        return Eraser(self)

    @property
    def maintenance(self) -> Maintenance:
        """Prune, sweep and migrate."""
        return Maintenance(self)
