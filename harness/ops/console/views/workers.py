"""The workers and schedule pages."""

from harness.core.task_names import ALERT, SEAL
from harness.core.text import pluralize
from harness.ops.console.view import Rendering, View
from harness.ops.jobs.workers import WorkerStatus

#: Seconds after which an overdue schedule entry counts as missed.
LATE = 120.0


def workers(view: View) -> Rendering:
    """List the workers, each with its running tasks."""
    found = view.reader.fleet.find()
    heading = describe_unhealthy(found) or (pluralize(len(found), "worker") if found else "No worker is reporting")
    model = {
        "heading": heading,
        "workers": found,
        "running": view.reader.running.find(with_silent=True),
        "can_steer": view.may("steer") and view.may("platform"),
    }
    return Rendering("workers.html", model, "workers")


def describe_unhealthy(found: list[WorkerStatus]) -> str:
    """Name the unhealthy workers in a heading, or return an empty string."""
    unhealthy = [worker for worker in found if worker.is_unhealthy]
    if len(unhealthy) == 1:
        return f"{unhealthy[0].name} is {unhealthy[0].state}"
    return f"{len(unhealthy)} of {len(found)} workers are unhealthy" if unhealthy else ""


def schedule(view: View) -> Rendering:
    """List the periodic tasks, with their last and next runs."""
    entries = view.reader.system.schedule()
    model = {
        "entries": entries,
        "missed": {entry.name for entry in entries if entry.next and view.clock.age(entry.next) > LATE},
        "declared": view.reader.harness.app.conf.beat_schedule or {},
        "started": view.query.get("started", ""),
        "watched": (ALERT, SEAL),
        "can_steer": view.may("steer") and view.may("platform"),
    }
    return Rendering("schedule.html", model, "schedule")
