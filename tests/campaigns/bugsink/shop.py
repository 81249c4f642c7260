"""A shop whose jobs fail, and which reports to the server at $SENTRY_DSN."""

import os
import signal

import sentry_sdk
from celery import Celery

from harness import Harness, Policy

sentry_sdk.init(os.environ["SENTRY_DSN"], release="1.0", server_name="worker-1", attach_stacktrace=True)
app = Celery("shop", broker=os.environ["BROKER_URL"])
app.conf.task_default_queue = "jobs"
harness = Harness(app)
BALANCES: dict[str, int] = {}


class CardDeclined(Exception): ...


@harness.job(name="shop.export", policy=Policy(stop=lambda _: True, reason="one crash is enough"))
def export(card: str) -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def read_balance(card: str) -> int:
    return BALANCES[card]


@harness.job(name="shop.charge", permanent=(CardDeclined,))
def charge(card: str, cents: int) -> None:
    try:
        BALANCES[card] = read_balance(card) - cents
    except KeyError as error:
        raise CardDeclined(f"unknown card {card}") from error
