"""Define a program both as a plain task and as a job. Workers import this, so it needs nothing but the harness."""

import asyncio
import inspect
import json
import os
from pathlib import Path

import tenacity
from celery import Celery

from harness import Harness, Job, Policy

ONE_ATTEMPT = Policy(stop=tenacity.stop_after_attempt(1), wait=tenacity.wait_fixed(0), reason="tests")


def say(*values):
    """Record an effect outside the database, such as a mail."""
    with Path(os.environ["SAID"]).open("a") as said:
        said.write(json.dumps(values[0] if len(values) == 1 else values, default=str) + "\n")


class Twins:
    """An application. `take_rows` returns what a program has left in the databases, and clears them."""

    def __init__(self, take_rows, **adoption):
        self.app = Celery("twins", broker=os.environ["BROKER_URL"], backend=os.environ["BROKER_URL"])
        self.app.conf.update(task_default_queue="jobs", worker_prefetch_multiplier=1)
        self.harness = Harness(self.app, relay_poll=0.1, watch="off", **adoption)
        self.app.task(name="take_rows")(take_rows)

    def program(self, function):
        """Register `function(job)` as NAME.job, and as NAME.plain, which passes None."""

        def run_plain():
            return asyncio.run(function(None)) if inspect.iscoroutinefunction(function) else function(None)

        def run(job: Job):
            function(job)

        async def run_async(job: Job):
            await function(job)

        self.app.task(name=f"{function.__name__}.plain")(run_plain)
        handler = run_async if inspect.iscoroutinefunction(function) else run
        options = getattr(function, "options", {})
        self.harness.job(name=f"{function.__name__}.job", policy=ONE_ATTEMPT, **options)(handler)
        return function
