"""Failing jobs and tasks under the options with which Sentry collects most. Its events and spans go to $SENTRY_FILE."""

import fcntl
import json
import logging
import os
import signal

import redis
import sentry_sdk
from celery import Celery
from sentry_sdk.integrations.celery import CeleryIntegration
from sentry_sdk.integrations.redis import RedisIntegration
from sentry_sdk.integrations.sqlalchemy import SqlalchemyIntegration
from sqlalchemy import event, text
from sqlalchemy.orm import Session

from harness import Harness, Policy, Unique
from tests.rigs.sentry import DSN, MAJOR, Recorder


class ToFile(Recorder):
    def on_event(self, event):
        write({"event": event})

    def on_span(self, span):
        write({"span": span})


def write(line):
    with open(os.environ["SENTRY_FILE"], "a") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        file.write(json.dumps(line, default=repr) + "\n")


REVEALING = {"send_default_pii": True, "attach_stacktrace": True, "_experiments": {"record_sql_params": True}}
sentry_sdk.init(
    DSN,
    transport=ToFile,
    release="tests",
    traces_sample_rate=1.0,
    auto_enabling_integrations=False,
    integrations=[CeleryIntegration(), RedisIntegration(), SqlalchemyIntegration()],
    **(REVEALING if MAJOR < 3 else {}),  # the defaults of version 3
)
app = Celery("shop", broker=os.environ["BROKER_URL"])
app.conf.task_default_queue = "jobs"
app.conf.update(json.loads(os.environ["TEST_SETTINGS"]))
harness = Harness(app, track=["tracked"])


class Declined(Exception): ...


def look_up(card):
    return {}[card]


def pay(card):
    try:
        look_up(card)
    except KeyError as error:
        raise Declined(f"cannot charge {card}") from error


@harness.job(name="charge", retry=())
def charge(session: Session, card: str) -> None:
    sentry_sdk.add_breadcrumb(category="shop", message="charging")
    logging.getLogger("shop").warning("charging %s", card)
    session.execute(text("SELECT :card"), {"card": card})
    with redis.Redis.from_url(os.environ["REDIS_URL"]) as cache:
        cache.get(card)
    pay(card)


@harness.job(name="confirm")
def confirm(session: Session, card: str) -> None:
    session.execute(text("SELECT 1"))
    event.listen(session, "after_commit", lambda _: pay(card))


@harness.job(name="crash", policy=Policy(stop=lambda _: True, reason="tests"))
def crash(card: str) -> None:
    os.kill(os.getpid(), signal.SIGKILL)


@harness.job(name="refresh", unique=Unique(key="all"))
def refresh() -> None: ...


@app.task(name="tracked")
def tracked(card):
    pay(card)
