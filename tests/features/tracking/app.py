"""An ordinary Celery application. With TRACK set in the environment, it also tracks its tasks."""

import asyncio
import ctypes
import json
import logging
import os
import signal
import sys
import time
from pathlib import Path

from celery import Celery, Task, shared_task, signals
from celery.backends.redis import RedisBackend
from celery.exceptions import Ignore, Reject
from celery.worker.request import Request
from sqlalchemy import create_engine, make_url, text

from tests.rigs.result_files import write_results_atomically

FOLDER = Path(os.environ["FOLDER"])
engine = create_engine(make_url(os.environ["HARNESS_DATABASE_URL"]).set(drivername="postgresql+psycopg2"))

write_results_atomically()
app = Celery("shop", broker=os.environ["BROKER_URL"], backend=f"file://{FOLDER}")
app.conf.update(task_default_queue="jobs", worker_lost_wait=0.5)
app.conf.update(json.loads(os.environ["TEST_SETTINGS"]))
if os.environ["TRACK"]:
    from harness import Harness

    Harness(app, track=["*", "!untracked"])
if "WRITE_TIMEOUT" in os.environ:
    from harness.features.tracking import journal

    journal.WRITE_TIMEOUT = float(os.environ["WRITE_TIMEOUT"])
if "GREEN_WAIT" in os.environ:
    from harness.features.tracking import acks

    acks.GREEN_WAIT = float(os.environ["GREEN_WAIT"])


def note(task_id, *event):
    with (FOLDER / "events").open("a") as file:
        file.write(json.dumps([task_id, *map(str, event)]) + "\n")


def note_signal(signal, sender, task_id=None, request=None, state=None, **_):
    note(task_id or (request or sender.request).id, signal.name, state)


for name in ("prerun", "postrun", "success", "failure", "retry", "revoked"):
    getattr(signals, f"task_{name}").connect(note_signal)


class ShopRequest(Request):
    def on_failure(self, *args, **kwargs):
        super().on_failure(*args, **kwargs)
        note(self.id, "Request.on_failure")


class ShopTask(Task):
    Request = ShopRequest

    def __call__(self, *args, tenant=None, **kwargs):
        note(self.request.id, "tenant", tenant)
        return super().__call__(*args, **kwargs)

    def update_state(self, *args, **kwargs):
        note(self.request.id, "Task.update_state")
        super().update_state(*args, **kwargs)

    def on_failure(self, exc, task_id, *_):
        note(task_id, "Task.on_failure", type(exc).__name__)


class BrokenHookTask(Task):
    def on_failure(self, *_):
        raise KeyError("hook")


class FragileTask(Task):
    def before_start(self, task_id, *_):
        if task_id == "before-start":
            raise KeyError("hook")

    def on_retry(self, *_):
        raise KeyError("hook")


unavailable = RedisBackend(app=app, url=f"socket://{FOLDER}/missing.sock")
unavailable.retry_policy = {"max_retries": 0}


class BrokenBackendTask(Task):
    backend = unavailable


class Unpicklable(Exception):
    def __init__(self, code, *, detail):
        super().__init__(code)


class NoisyTask(Task):
    def on_success(self, *_):
        logging.getLogger("shop.hooks").error("Not the body", exc_info=KeyError("hook"))


def swallow(how):
    """Catch an error, and log it in one of the ways that applications do."""
    logger = logging.getLogger(f"shop.{how}")
    logger.propagate, logger.disabled = how != "isolated", how in ("disabled", "adapter")
    try:
        int("declined")
    except ValueError as caught:
        error = caught
        match how:
            case "warning":
                logger.warning("Failed", exc_info=True)
            case "text":
                logger.error(f"Failed: {error}")
            case "adapter":
                logging.LoggerAdapter(logger).exception("Failed")
            case "isolated" | "disabled":
                logger.exception("Failed")
    if how in ("later", "no_exception"):
        logger.error("Failed", exc_info=error if how == "later" else None)


def is_patched(function):
    code = getattr(function, "__code__", None)
    origin = code.co_filename.replace("/", ".") if code else type(function).__module__
    return "features.tracking" in origin


def is_first_time(task, step):
    marker = FOLDER / f"seen-{task.request.id}-{step}"
    existed = marker.exists()
    marker.touch()
    return not existed


def perform(self, *steps, _padding="", **kwargs):
    """Take the named steps in order. The suffix `_once` skips a step on later runs, and `_again` on the first."""
    note(self.request.id, "call", steps, kwargs, self.request.retries)
    for step in steps:
        if step.endswith("_once") and not is_first_time(self, step):
            continue
        if step.endswith("_again"):
            if is_first_time(self, step) or (step == "retry_again" and self.request.retries):
                continue
            step = step.removesuffix("_again")
        match step.removesuffix("_once"):
            case "write":
                with engine.begin() as connection:
                    connection.execute(text("INSERT INTO ledger (job_id) VALUES (:id)"), {"id": self.request.id})
            case "send":
                app.send_task("early", task_id=f"{self.request.id}-child")
            case "wait":
                while not (FOLDER / f"go-{self.request.id}").exists():
                    time.sleep(0.05)
            case "query":  # psycopg2 does not yield to other greenlets
                with engine.begin() as connection:
                    rows = connection.scalars(text("SELECT job_id FROM core.tracked_runs, pg_sleep(0.3)")).all()
                note(self.request.id, "has_row", self.request.id in rows)
            case "hold_gil":
                ctypes.PyDLL(None).usleep(300_000)
            case logged if logged.startswith("log_"):
                swallow(logged.removeprefix("log_"))
            case "patches":
                functions = (open, logging.Logger.isEnabledFor, type(self.backend).store_result)
                note(self.request.id, "patches", *map(is_patched, functions))
            case "properties":
                note(self.request.id, "properties", json.dumps(self.request.properties, default=str))
            case "progress":
                self.update_state(state="PROGRESS")
            case "state_failure":
                self.update_state(state="FAILURE", meta={"exc_type": "KeyError", "exc_message": ["no", "stock"]})
            case "raise_key_error":
                raise KeyError("stock")
            case "state_other":
                self.update_state("another-id", "FAILURE", KeyError("other"))
            case "retry_later":
                raise self.retry(countdown=3600, exc=Unpicklable(7, detail=""))
            case "raise":
                raise ValueError("declined")
            case "unpicklable":
                raise Unpicklable(7, detail="")
            case "retry":
                raise self.retry(countdown=0)
            case "ignore":
                raise Ignore
            case "reject" | "requeue":
                raise Reject("no", requeue=step.startswith("requeue"))
            case "kill":
                os.kill(os.getpid(), signal.SIGKILL)
            case "kill_worker":
                os.killpg(0, signal.SIGKILL)
            case "exit":
                sys.exit(3)
            case "abort":
                raise asyncio.CancelledError
            case "memory":
                raise MemoryError
    return len(steps)


app.task(name="early", bind=True)(perform)
app.task(name="untracked", bind=True)(perform)
app.task(name="sells", bind=True, throws=(Exception,))(perform)
app.task(name="late", bind=True, acks_late=True)(perform)
app.task(name="requeued", bind=True, acks_late=True, reject_on_worker_lost=True)(perform)
app.task(name="custom", bind=True, base=ShopTask)(perform)
app.task(name="broken_hook", bind=True, base=BrokenHookTask)(perform)
app.task(name="broken_hook_late", bind=True, base=BrokenHookTask, acks_late=True)(perform)
app.task(name="noisy", bind=True, base=NoisyTask)(perform)
app.task(name="fragile", bind=True, base=FragileTask)(perform)
app.task(name="broken_backend", bind=True, base=BrokenBackendTask)(perform)
shared_task(name="auto", bind=True, autoretry_for=(ValueError,), max_retries=1, default_retry_delay=0)(perform)


@signals.worker_init.connect
def import_late(**_):
    if os.environ.get("DEFER_TASK"):
        app.task(name="deferred", bind=True, lazy=False)(perform)
