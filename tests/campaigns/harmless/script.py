"""The tasks of one round. Both applications get the same ones, under the same IDs."""

import time
from dataclasses import dataclass

from celery import chain, chord, group

from tests.rigs.workers import until

#: The number of short tasks in a round, and the seconds between them. They outlast an interval of the maintenance.
STREAM = 24
GAP = 0.25
#: The application's own options. RabbitMQ carries only the second.
PROPERTIES = {"acting_user": "ada", "app_id": "shop", "headers": {"locale": "de"}}


@dataclass
class Sent:
    """When a task was due to start, and to be stopped."""

    due: float | None = None
    stop_after: float | None = None
    stop_at: float | None = None


class Script:
    """Sends a round to one side. `sent` has each ID that may get a state."""

    def __init__(self, side, name, *, is_timed):
        self.side, self.name, self.is_timed = side, name, is_timed
        self.sent = {}
        #: The IDs that never reach a final state.
        self.unfinished = set()

    def sign(self, key, *steps, task="early", **options):
        task_id = f"{self.name}/{key}"
        self.sent[task_id] = Sent()
        return self.side.app.signature(task, steps, task_id=task_id, **options)

    def send(self, key, *steps, task="early", **options):
        signature = self.sign(key, *steps, task=task, **options)
        self.sent[signature.id].due = time.time() + options.get("countdown", 0)
        signature.delay()
        return signature.id

    def wait(self, patience):
        """Wait until every task has ended."""

        def has_ended(task_id):
            return self.side.read_outcome(task_id)[0] in ("SUCCESS", "FAILURE", "REVOKED")

        for task_id in self.sent.keys() - self.unfinished:
            until(lambda task_id=task_id: has_ended(task_id), patience, f"{task_id} ends in {self.side.folder}")

    def play(self, patience):
        if self.name == "killed-child":
            self.kill_children()
        elif self.name != "restart":
            self.vary()
        self.stream()
        self.wait(patience)
        if self.name not in ("killed-child", "restart"):
            self.stop(patience)
            self.wait(patience)

    def stream(self):
        for number in range(STREAM):
            self.send(f"stream-{number}", task="late" if number % 4 == 0 else "early")
            if self.name == "restart" and number == STREAM // 3:
                self.side.workers[-2].terminate()
            time.sleep(GAP)

    def vary(self):
        # First, because RabbitMQ drops it without a state if it waits behind a full prefetch.
        self.send("expired", countdown=1, expires=0.5)
        options = self.send("options", 7, kwargs={"note": "Zoë"}, priority=3, **PROPERTIES)
        self.sent[options].due = None  # on Redis, its priority makes it wait until no other task does
        self.send("retry", "retry", **PROPERTIES)
        self.send("auto", "raise", task="auto")
        self.send("fail", "raise", link_error=self.side.app.signature("errback"), **PROPERTIES)
        self.send("fail-late", "raise", task="late")
        self.send("throw", "throw")
        self.unfinished.add(self.send("ignore", "ignore"))
        self.sent[self.send("parent", "send") + "-child"] = Sent()
        self.send("countdown", countdown=1)
        chain(self.sign("first"), self.sign("second"), self.sign("third")).delay()
        group([self.sign("member-1"), self.sign("member-2")], app=self.side.app).delay()
        chord([self.sign("head-1"), self.sign("head-2")], self.sign("body"), app=self.side.app).delay()
        self.side.app.control.revoke(f"{self.name}/revoked", reply=True, limit=1, timeout=60)
        self.send("revoked", countdown=1)

    def kill_children(self):
        self.send("dies", "die")
        self.send("dies-late", "die", task="late")

    def stop(self, patience):
        """Stop running tasks in each way that the pool supports."""
        pool = self.side.pool
        if pool == "prefork":
            self.sent[self.send("soft", "linger", soft_time_limit=1)].stop_after = 1
        if pool in ("prefork", "gevent"):
            self.sent[self.send("hard", "linger", time_limit=1)].stop_after = 1
            task_id = self.send("terminated", "linger")
            self.sent[task_id].due = None  # it waits for a process
            until(lambda: len(self.side.read_ledger()[task_id]) > 4, patience, f"{task_id} runs")
            self.sent[task_id].stop_at = time.time()
            self.side.app.control.revoke(task_id, terminate=True)
        if pool == "prefork" and self.is_timed:
            self.wait(patience)
            for number in range(2):
                self.sent[self.send(f"busy-{number}", "hold the GIL", time_limit=1)].due = None
