"""A sender and a worker of the program, on one broker."""

import gc
import json
import time
from contextlib import nullcontext
from pathlib import Path

from tests.campaigns.parity.program import create_app
from tests.rigs.workers import ForkedWorker

NAME = "parity@test"


class Missing(Exception):
    """Something did not happen. That is an observation too."""


class ProgramWorker(ForkedWorker):
    app = "tests.campaigns.parity.app"


class Stack:
    """`patience` is the number of seconds after which something counts as missing."""

    def __init__(
        self, broker: str, database: str, folder: Path, settings: dict, options: list, patience: float
    ) -> None:
        folder.mkdir(parents=True)
        self.database = database
        self.folder = folder
        self.patience = patience
        self._notes = folder / "notes"
        self._notes.touch()
        self.app = create_app(broker, database, settings)
        options = ["-n", NAME, "-X", "idle", *(each.replace("FOLDER", str(folder)) for each in options)]
        environment = {"NOTES": str(self._notes), "C_FORCE_ROOT": "1"}
        log = folder / "worker.log"
        self.worker = ProgramWorker(broker, database, log, options=options, environment=environment, **settings)

    def send(self, task_id: str, *args, task: str = "look", kwargs=None, **options) -> str:
        self.app.send_task(task, args, kwargs, task_id=task_id, **options)
        return task_id

    def read(self, task_id: str | None, kind: str = "run") -> list:
        lines = self._notes.read_text().split("\n")[:-1]
        return [value for one, what, value in map(json.loads, lines) if what == kind and task_id in (None, one)]

    def wait(self, task_id: str, kind: str = "run", count: int = 1) -> list:
        return self.until(lambda: len(found := self.read(task_id, kind)) >= count and found, f"{kind} of {task_id}")

    def until(self, condition, what: str):
        deadline = time.monotonic() + self.patience
        while not (found := condition()):
            if time.monotonic() > deadline or not (self.worker.alive or (found := condition())):
                raise Missing(f"no {what}" if self.worker.alive else "the worker has stopped")
            time.sleep(0.03)
        return found

    def ask(self, command: str, **arguments):
        """Return the worker's reply to a remote control command."""
        # On Redis, a connection that is used again can lose a quick reply if `control_queue_durable` is set: kombu
        # deletes the reply queue, but remembers its declaration. `harness://` has to manage with the pool.
        with nullcontext() if hasattr(self.app, "harness") else self.app.connection_for_write() as connection:
            options = {"connection": connection, "reply": True, "timeout": self.patience}
            replies = self.app.control.broadcast(command, arguments, [NAME], **options)
        if not replies:
            raise Missing(f"no reply to {command}")
        return replies[0][NAME]

    def close(self) -> None:
        self.worker.end()
        gc.collect()  # a result unsubscribes when it is freed, which needs the server
        self.app.backend.result_consumer.stop()
        self.app.backend.client.connection_pool.disconnect()
        self.app.close()
        if harness := getattr(self.app, "harness", None):
            harness.close()
