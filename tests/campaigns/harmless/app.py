"""An ordinary application without jobs. Its tasks write to a ledger file, and never use PostgreSQL."""

import ctypes
import json
import os
import re
import signal
import time
from pathlib import Path

from celery import Celery
from celery.exceptions import Ignore, SoftTimeLimitExceeded
from sqlalchemy import create_engine, make_url
from sqlalchemy.orm import sessionmaker

#: Seconds between beat's runs of each maintenance task, in place of a minute.
MAINTENANCE = 5
#: What a transport adds to each delivery, or what is random.
_VARYING = ("delivery_info", "delivery_tag", "body_encoding", "reply_to", "application_headers")


class SoldOut(Exception):
    pass


def describe(request):
    """Return the parts of a request that two applications must have in common."""
    # Chance decides which member of a chord ends last and sends the body, and what a stopping worker has prefetched.
    parent, root = (it and re.sub(r"head-\d", "head", it) for it in (request.parent_id, request.root_id))
    return {
        "args": request.args,
        "kwargs": request.kwargs,
        "retries": request.retries,
        "headers": {name: value for name, value in (request.headers or {}).items() if name != "redelivered"},
        "properties": {name: value for name, value in request.properties.items() if name not in _VARYING},
        "queue": request.delivery_info["routing_key"],
        "parent": parent,
        "root": root,
        "limits": request.timelimit,
        "has": [name for name in ("eta", "expires", "group", "chord", "chain") if getattr(request, name)],
    }


def create_app(environment):
    """Return the app. With LINE in `environment`, it tracks its tasks."""
    folder = Path(environment["FOLDER"])
    app = Celery("shop", broker=environment["BROKER_URL"], backend=environment["RESULTS_URL"], set_as_current=False)
    app.conf.update(task_default_queue="shop", worker_lost_wait=0.5, broker_transport_options={"polling_interval": 0.1})
    app.conf.beat_schedule = {"tick": {"task": "tick", "schedule": 1.0}}

    def note(task_id, event, **values):
        with (folder / "ledger").open("a") as ledger:
            ledger.write(json.dumps({"id": task_id, "event": event, "at": time.time(), **values}, default=str) + "\n")

    def work(self, *steps, **_):
        """Take the steps in order. A chain or a chord passes its result as a first step, which does nothing."""
        request = self.request
        note(request.id, "started", request=describe(request))
        for step in steps:
            if step == "retry" and request.retries < 2:
                raise self.retry(countdown=0.1)
            if step == "raise":
                raise ValueError("declined")
            if step == "throw":
                raise SoldOut
            if step == "ignore":
                raise Ignore
            if step == "die" and not (marker := folder / f"died-{request.id}").exists():
                marker.touch()
                os.kill(os.getpid(), signal.SIGKILL)
            if step == "send":
                app.send_task("early", task_id=f"{request.id}-child")
            if step == "hold the GIL":
                ctypes.PyDLL(None).sleep(2)
            if step == "block":
                ctypes.CDLL(None).usleep(10_000)  # like a query through psycopg2, it lets no other greenlet run
                time.sleep(0.1)
            if step == "linger":
                linger(request.id)
        note(request.id, "finished")
        return len(steps)

    def linger(task_id):
        try:
            for _ in range(1200):
                note(task_id, "alive")
                time.sleep(0.05)
        except SoftTimeLimitExceeded:
            note(task_id, "warned")

    options = {"bind": True, "shared": False, "throws": (SoldOut,)}
    app.task(name="early", **options)(work)
    app.task(name="late", acks_late=True, reject_on_worker_lost=True, **options)(work)
    app.task(name="auto", autoretry_for=(ValueError,), max_retries=1, default_retry_delay=0.1, **options)(work)

    @app.task(name="tick", shared=False, ignore_result=True)
    def tick():
        note("tick", "ticked")

    @app.task(name="errback", shared=False)
    def errback(request, error, traceback):
        note(request.id, "errback")

    if environment["LINE"]:
        from harness import Harness

        app.conf.update({f"harness_{name}_every": MAINTENANCE for name in ("alert", "seal", "replay", "prune")})
        engine = create_engine(make_url(environment["HARNESS_DATABASE_URL"]).set(drivername="postgresql+psycopg2"))
        history = "ids" if environment["LINE"] == "ids" else True
        Harness(app, sessions=sessionmaker(engine), track=["*"], history=history)
    return app
