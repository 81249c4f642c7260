"""Erasure's queries on the workers' reports, which list held tasks with their arguments."""

from datetime import UTC, datetime

from sqlalchemy import text
from sqlalchemy.orm import Session

from harness.ops.access.scope import Scope
from harness.ops.jobs.unfinished import HELD, UnfinishedTask
from harness.schema import capabilities
from harness.store.monitoring.activity import Activity
from harness.store.state import ALIVE


def read_held(session: Session, scope: Scope) -> list[UnfinishedTask]:
    """Return the tasks that live workers hold, if their arguments are reported or they are certain to run later."""
    activity = Activity(scope.store.schema)
    tasks = [
        UnfinishedTask.load(facts, state, report["seen_at"], report["name"])
        for report in (activity.read_latest(session, scope.service, ALIVE) if activity.exists(session) else ())
        for state in HELD
        for facts in report.get("unfinished", {}).get(state, {}).get("tasks", ())
    ]
    now = datetime.now(UTC)
    return [task for task in tasks if task.arguments or (task.eta or now) > now]


def forget_held(session: Session, scope: Scope) -> None:
    """Remove the lists of the workers that have stopped reporting, because no later report will replace them."""
    table = scope.store.tables.workers
    if capabilities.has(session, table, "SELECT, UPDATE"):
        update = f"""UPDATE {table.fullname} SET status = status || '{{"unfinished": {{}}}}'
            WHERE service = :service AND seen_at < now() - interval '{ALIVE} s' AND status -> 'unfinished' <> '{{}}'"""
        session.execute(text(update), {"service": scope.service})
