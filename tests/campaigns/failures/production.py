"""The production profile, applied to both sides alike. A case's own settings override it."""

import sentry_sdk
from celery import signals
from sentry_sdk.integrations.celery import CeleryIntegration
from sentry_sdk.transport import Transport


class DiscardingTransport(Transport):
    def capture_envelope(self, envelope):
        envelope.serialize()


def leave_breadcrumb(signal, task_id, **_):
    sentry_sdk.add_breadcrumb(category=signal.name, message=task_id)


def install(app, results_url):
    """Add Sentry, task events, Redis results, prerun and postrun receivers, and child recycling."""
    sentry_sdk.init(
        "http://key@127.0.0.1/1", transport=DiscardingTransport, release="failures", integrations=[CeleryIntegration()]
    )
    app.conf.update(worker_send_task_events=True, result_backend=results_url, worker_max_tasks_per_child=10_000)
    signals.task_prerun.connect(leave_breadcrumb)
    signals.task_postrun.connect(leave_breadcrumb)
