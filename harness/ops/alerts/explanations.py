"""Which condition explains which.

An alert pass applies this table, and stores the result in `alerts.explained_by` for `harness health` and the overview.
"""

from collections.abc import Callable, Iterable

from harness.ops.alerts.alert import NO_BROKER, NO_WORKER, Alert, AlertScope


def _always(cause: AlertScope, symptom: AlertScope) -> bool:
    return True


def _needs_worker(cause: AlertScope, symptom: AlertScope) -> bool:
    return symptom.needs_worker


def _same_queue(cause: AlertScope, symptom: AlertScope) -> bool:
    return not cause.queues.isdisjoint(symptom.queues)


def _same_task(cause: AlertScope, symptom: AlertScope) -> bool:
    return cause.task == symptom.task


def _same_task_or_queue(cause: AlertScope, symptom: AlertScope) -> bool:
    return _same_task(cause, symptom) or _same_queue(cause, symptom)


def _failed_since(cause: AlertScope, symptom: AlertScope) -> bool:
    return _same_task(cause, symptom) and cause.at is not None and symptom.at is not None and cause.at >= symptom.at


#: Each cause, its symptoms and the condition for each. A name also covers the subjects that it prefixes. A cause comes
#: before its symptoms, and the first one that applies is shown.
EXPLAINS: dict[str, dict[str, Callable[[AlertScope, AlertScope], bool]]] = {
    # A worker that is reconnecting keeps reporting the runs that it had when it lost the broker.
    NO_BROKER: dict.fromkeys(
        ("stuck", "silent:relay", "silent:receiver", "silent:beat", "unattended", "hung", "missed"), _always
    ),
    NO_WORKER: {"silent": _needs_worker, "unattended": _always, "missed": _always, "inbox": _always},
    "silent:beat": {"missed": _always},
    "queue": {"unattended": _same_queue, "missed": _same_queue},
    "unattended": {"missed": _same_queue},
    "hung": {"missed": _same_task_or_queue},
    "cause": {"missed": _failed_since},
    "retrying": {"missed": _same_task},
    "backlog": {"missed": _same_queue},
}


def sort_causes_first(alerts: Iterable[Alert]) -> list[Alert]:
    """Return the alerts in the order of `EXPLAINS`, followed by those that explain nothing."""

    def rank(alert: Alert) -> int:
        return next((index for index, name in enumerate(EXPLAINS) if is_named(alert.subject, name)), len(EXPLAINS))

    return sorted(alerts, key=rank)


def find_causes(symptom: Alert, alerts: Iterable[Alert]) -> list[Alert]:
    """Return those of `alerts` that explain `symptom`, in the order of `EXPLAINS`."""
    candidates = [alert for alert in alerts if alert.severity != "off"]
    return [
        cause
        for name, symptoms in EXPLAINS.items()
        for effect, applies in symptoms.items()
        if is_named(symptom.subject, effect)
        for cause in candidates
        if is_named(cause.subject, name) and applies(cause.scope, symptom.scope)
    ]


def is_named(subject: str, name: str) -> bool:
    """Return whether `name` is the subject, or its first parts."""
    return f"{subject}:".startswith(f"{name}:")
