"""Record every call of the app's hooks and signal receivers in the file that $TOLD names.

The job ID controls `on_failure`: `exits-…` calls sys.exit, and `dies-…` kills the process.
"""

import fcntl
import json
import os
import signal
import sys
import time
from pathlib import Path
from typing import Any

from celery import Celery, signals
from sqlalchemy.orm import Session
from tenacity import stop_after_attempt

from harness import Harness, JobTask, Policy

ONCE = Policy(stop=stop_after_attempt(1), reason="tests")


def install(app: Celery, harness: Harness) -> None:
    for name in ("before_start", "on_success", "on_retry", "on_failure", "after_return"):
        setattr(JobTask, name, _hook(name))
    for name in ("task_success", "task_retry", "task_failure", "task_revoked"):
        getattr(signals, name).connect(_receiver(name), weak=False)

    @harness.job(name="hangs", policy=ONCE, time_limit=1)
    def hangs(session: Session) -> None:
        time.sleep(30)

    @harness.job(name="charges", effects="external", time_limit=1)
    def charges(session: Session) -> None:
        time.sleep(30)

    @harness.job(name="crashes", policy=ONCE)
    def crashes(session: Session) -> None:
        os.kill(os.getpid(), signal.SIGKILL)


def read_hook_calls(file: Path, job_id: str | None = None) -> list[dict[str, Any]]:
    """Return the recorded calls, optionally for one job."""
    lines = [json.loads(line) for line in file.read_text().rpartition("\n")[0].splitlines()]
    return [line for line in lines if job_id in (None, line["id"])]


def write(what: str, **values: Any) -> None:
    with open(os.environ["TOLD"], "a") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        file.write(json.dumps({"what": what, **values}, default=repr) + "\n")


def _hook(name: str) -> Any:
    def hook(self: Any, *args: Any) -> None:
        first, job_id, *_ = args
        if name == "before_start":
            if first.startswith("before_start-"):
                raise RuntimeError("before_start fails")
            return
        if name == "after_return":
            write(name, id=args[2], state=first)
            return
        error = _describe(first) if name != "on_success" else {}
        write(name, id=job_id, own=self.request.id, args=args[2], kwargs=args[3], **error)
        if name == "on_failure" and job_id.startswith("exits-"):
            sys.exit(3)
        if name == "on_failure" and job_id.startswith("dies-"):
            os.kill(os.getpid(), signal.SIGKILL)

    return hook


def _receiver(name: str) -> Any:
    def receive(sender: Any, **values: Any) -> None:
        request = values.get("request") or sender.request
        error = values.get("exception") or getattr(values.get("reason"), "exc", None)
        write(name, id=values.get("task_id", request.id), **(_describe(error) if error else {}))

    return receive


def _describe(error: BaseException) -> dict[str, Any]:
    return {"types": [kind.__name__ for kind in type(error).__mro__], "text": str(error)}
