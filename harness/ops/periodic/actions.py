"""Prune, sweep and migrate a service's tables."""

import logging
import math
from dataclasses import replace
from datetime import timedelta
from functools import partial

from sqlalchemy.exc import DBAPIError

from harness.brokers.messages import BrokerMessage, build_delivery, decode_arguments, parse_timestamp, unpacked_body
from harness.core.errors import TablesUnusable
from harness.core.task_names import PRUNE
from harness.core.text import with_app
from harness.delivery.types import JobSpec
from harness.failures.failure import Reason
from harness.failures.failure_records import PartialFailure
from harness.features.history.queries import prune_history
from harness.features.limits.queries import LimitKeys
from harness.features.once.api import get_once_databases
from harness.features.once.pruning import prune_once_databases, prune_once_fences
from harness.features.sources.queries import prune_received
from harness.features.status.queries import prune_statuses
from harness.features.unique.queries import UniqueJobs
from harness.maintenance.prune import prune
from harness.maintenance.sweep import sweep
from harness.ops.access.identity import Permission
from harness.ops.access.scope import Collaborator
from harness.ops.alerts.queries import Alerts
from harness.ops.letters.bulk_queries import BulkQueries
from harness.ops.letters.cause_queries import Causes
from harness.runtime import Runtime
from harness.store.dead_letters import DeadLetter
from harness.store.pruning import BATCH, FeaturePruners, PruneRun
lazy from harness.ops.erasing.erasure import expire_messages  # loads most operations
lazy from harness.schema import migrations  # workers never load Alembic

log = logging.getLogger("harness")

#: Seconds that a scheduled sweep may take, however short its interval is.
SHORTEST_SWEEP = 5.0


class Maintenance(Collaborator):
    """Run on demand what the periodic tasks and deployments do. It covers every tenant, so it requires `platform`."""

    def prune(self) -> dict[str, int]:
        """Delete expired fences, closed dead letters and attachments, and return the counts."""
        self.scope.require_everything(Permission.discard)
        return run_prune(self.harness, actor=self.actor)

    def sweep(self) -> dict[str, int]:
        """Replay the dead letters that `can_replay` accepts, and return the counts."""
        self.scope.require_everything(Permission.replay)
        # Without its job, a dead letter would be skipped silently.
        self.harness.app.loader.import_default_modules()
        return run_sweep(self.harness, self.actor)

    def revision(self) -> str | None:
        """Return the schema's revision, or None if it has no tables."""
        self.scope.require_everything()
        return migrations.current_revision(self.scope.database, self.store.schema)

    def migrate(self, timeouts: migrations.LockTimeouts, *, down: str | None = None) -> None:
        """Upgrade the tables, or downgrade them to the revision `down`. Requires every permission."""
        self.scope.require_everything(*Permission)
        if down is None:
            migrations.upgrade(self.scope.database, self.store.schema, timeouts=timeouts)
        else:
            migrations.downgrade(self.scope.database, self.store.schema, down, timeouts)


def run_prune(harness: Runtime, actor: str = PRUNE) -> dict[str, int]:
    """Prune with the app's retention settings, and return the counts."""
    settings = harness.settings
    counts = prune(
        harness.database,
        harness.store,
        settings.service,
        processed_ttl=settings.processed_ttl,
        dead_letters_ttl=settings.dead_letters_ttl,
        events=harness.events,
        features=_list_pruners(harness),
        remember={spec.consumer: spec.remember for spec in harness.jobs().values() if spec.remember},
        actor=actor,
        with_messages=settings.audit_messages_ttl == "dead_letter",
    )
    try:
        _prune_operations(harness)
    except DBAPIError as error:
        log.error("prune: cannot delete old bulk operations, causes and alerts: %s", error.orig)
        counts["failed"] += 1
    try:
        prune_history(harness)
    except DBAPIError as error:
        log.error("prune: cannot delete old runs from the history: %s", error.orig)
        counts["failed"] += 1
    try:
        harness.attachments.sweep(harness.database, harness.store, settings.service, settings.attach_ttl, unpacked_body)
    except OSError as error:  # fsspec drivers raise subclasses
        log.error("prune: cannot remove expired attachments: %s", error)
        counts["failed"] += 1
    if isinstance(settings.audit_messages_ttl, float):
        try:
            expire_messages(harness, actor)
        except TablesUnusable as error:
            log.error("prune: %s", with_app(str(error)))
            counts["failed"] += 1
    return counts


def _prune_limits(run: PruneRun) -> None:
    """Delete old records of merged jobs, and the keys of limits that are idle. The two features share a transaction."""
    deleted = BATCH
    since = None
    while deleted == BATCH:
        with run.database.begin("prune_limits") as session:
            if not run.store.get(LimitKeys).exists(session):
                return
            merges, since = run.store.get(UniqueJobs).prune(session, run.service, run.processed_ttl, BATCH, since)
            deleted = max(merges, run.store.get(LimitKeys).prune(session, run.service, BATCH))


#: The pruners that depend on no setting.
PRUNERS = FeaturePruners(before_fences=[prune_statuses], after_fences=[prune_once_fences], leftovers=[_prune_limits])


def _list_pruners(harness: Runtime) -> FeaturePruners:
    settings = harness.settings
    kept = None if settings.keep_received is None else timedelta(days=settings.keep_received)
    pruners = PRUNERS._replace(before_fences=[partial(prune_received, kept), *PRUNERS.before_fences])
    if settings.once_databases:
        return pruners._replace(elsewhere=[partial(prune_once_databases, get_once_databases(harness))])
    return pruners


def _prune_operations(harness: Runtime) -> None:
    """Delete old bulk operations, causes and alerts."""
    service = harness.settings.service
    with harness.database.begin("prune_bulk") as session:
        harness.store.get(BulkQueries).prune(session, service)
    with harness.database.begin("prune_causes") as session:
        harness.store.get(Causes).prune(session, service)
        harness.store.get(Alerts).prune(session, service)


def run_scheduled_sweep(harness: Runtime, actor: str) -> dict[str, int]:
    """Like `run_sweep`, but end before the next sweep is due and within the time limit, so that none pile up."""
    conf = harness.app.conf
    every = harness.settings.replay_every and max(harness.settings.replay_every, SHORTEST_SWEEP * 2)
    limits = [each for each in (every, conf.task_time_limit, conf.task_soft_time_limit) if each]
    return run_sweep(harness, actor, min(limits, default=math.inf) / 2)


def run_sweep(harness: Runtime, actor: str, timeout: float = math.inf) -> dict[str, int]:
    """Replay the dead letters that `can_replay` accepts, and return the counts."""
    sweep_jobs = partial(
        sweep,
        harness.database,
        harness.store,
        actor=actor,
        events=harness.events,
        timeout=timeout,
        sessions=harness.adapters.sessions,
    )
    counts = sweep_jobs(
        harness.jobs(), decode=partial(decode_arguments, harness.app), is_late=partial(_is_late, harness)
    )
    for source in harness.sources.values():  # messages drained from a broker's dead-letter queue belong to a source
        jobs = {source.name: replace(source.job.spec, consumer=source.spec.consumer)}
        drained = sweep_jobs(jobs, decode=source.arguments, reason=Reason.broker)
        counts = {name: count + drained[name] for name, count in counts.items()}
    return counts


def _is_late(harness: Runtime, job: JobSpec, letter: DeadLetter) -> bool:
    """Return whether a message was too old when it arrived. The time that it then spent in the inbox does not count."""
    sent_at = build_delivery(BrokerMessage(letter.message, redelivered=False), job.service).sent_at
    first: PartialFailure = letter.failures[0] if letter.failures else {}
    failed_at = parse_timestamp(first.get("first_at") or first.get("at")) or letter.created_at
    waited: float = first.get("failed_after") or first.get("not_ready_after") or 0.0
    too_old = harness.settings.get_timeouts(job).too_old
    return sent_at is not None and (failed_at - sent_at).total_seconds() - waited > too_old
