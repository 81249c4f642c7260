"""Worker module (`-I`) that attaches what production workers have: Sentry, and prerun and postrun receivers.

With `test_journal` set, each observation is appended to that file as a JSON line `[job ID, what]`.
"""

import json

import sentry_sdk
from celery import signals
from sentry_sdk.integrations.celery import CeleryIntegration

from tests.rigs.apps.standard import app
from tests.rigs.sentry import Recorder, watch_runs


def note(job_id, what):
    if path := app.conf.get("test_journal"):
        with open(path, "a") as journal:
            journal.write(json.dumps([job_id, what]) + "\n")


class JournalTransport(Recorder):
    def on_event(self, event):
        job_id = event.get("tags", {}).get("celery_task_id")
        note(job_id, "sentry error")
        note(f"sentry {job_id}", event)


def note_run(run):
    note(run["id"], "sentry transaction")
    note(f"sentry {run['id']}", run)


sentry_sdk.init(
    "http://key@127.0.0.1/1",
    transport=JournalTransport,
    release="tests",
    traces_sample_rate=1.0 if app.conf.get("test_journal") else None,
    integrations=[CeleryIntegration()],
    auto_enabling_integrations=False,
    **watch_runs(note_run),
)


@signals.task_prerun.connect
def on_prerun(task_id, **_):
    note(task_id, "prerun")


@signals.task_postrun.connect
def on_postrun(task_id, state, **_):
    note(task_id, f"postrun {state}")
