"""An app with periodic tasks on two queues. Its tasks are either all jobs or all tracked."""

import os
import time
from pathlib import Path

from celery import Celery, signals
from celery.exceptions import Ignore
from celery.worker.control import control_command
from tenacity import stop_after_attempt

from harness import Harness, Policy
from tests.campaigns.incidents.times import SCALE, UNATTENDED, shorten_constants

shorten_constants()
FOLDER = Path(os.environ["INCIDENTS_FOLDER"])
HAS_JOBS = os.environ["INCIDENTS_KIND"] == "jobs"
MAIN = os.environ["INCIDENTS_QUEUE"]
ENTRIES = {"digest": MAIN, "sync": MAIN, "ignored": MAIN, "report": "reports"} | (
    {} if HAS_JOBS else {"replaced": MAIN}
)

app = Celery("incidents", broker=os.environ["BROKER_URL"])
app.conf.update(worker_prefetch_multiplier=1, broker_connection_retry_on_startup=True)
app.conf.task_routes = {name: {"queue": queue} for name, queue in (ENTRIES | {"work": MAIN, "charge": MAIN}).items()}
if os.environ["INCIDENTS_SCHEDULE"]:
    app.conf.beat_schedule = {name: {"task": name, "schedule": 30 / SCALE} for name in ENTRIES}
channels = [{"type": "webhook", "url": "$INCIDENTS_WEBHOOK"}, {"type": "heartbeat", "url": "$INCIDENTS_HEARTBEAT"}]
harness = Harness(
    app,
    track=["*"],
    sentry=False,
    alerts=channels,
    alert_unattended=UNATTENDED,
    alert_severity={"expected": "normal"},
    **dict.fromkeys(("replay_every", "alert_every", "seal_every"), 60 / SCALE),
)


@signals.before_task_publish.connect(sender="report")
def block_beat(**_) -> None:
    while (FOLDER / "blocked").exists():
        time.sleep(0.5)


@control_command()
def block_event_loop(state) -> None:
    while not (FOLDER / "freed").exists():
        time.sleep(0.5)


class Declined(Exception): ...


def task(function, **options):
    if HAS_JOBS:
        return harness.job(
            name=function.__name__, policy=Policy(stop=stop_after_attempt(1), reason="fail at once"), **options
        )(function)
    options.pop("atomic", None)
    return app.task(name=function.__name__, **options)(function)


def digest() -> None: ...


def report() -> None: ...


def sync() -> None:
    if (FOLDER / "broken").exists():
        raise ConnectionError("the provider is down")


def ignored() -> None:
    raise Ignore


def work(seconds: float = 0.0) -> None:
    end = time.monotonic() + seconds
    while time.monotonic() < end and not (FOLDER / "freed").exists():
        time.sleep(0.5)


def charge() -> None:
    raise Declined


for function in (digest, report, sync, work):
    task(function)
task(ignored, atomic=False)
task(charge, throws=(Declined,))
if not HAS_JOBS:

    @app.task(name="replaced", bind=True)
    def replaced(self):
        return self.replace(app.signature("digest"))
