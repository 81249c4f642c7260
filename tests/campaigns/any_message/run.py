"""Give a worker one item at a time, and check what becomes of it and of the messages behind it."""

import json
import pickle
import re
import subprocess
import sys
import time
from collections import Counter
from itertools import count

from tests.campaigns.any_message.items import KNOWN, Item, change
from tests.rigs.workers import ROOT

#: Log lines that show a failed pass of the pump, which delays every queue, or an error in the event loop.
DISRUPTIONS = ("Could not reach the queues", "Unrecoverable error", "Connection to broker lost")
_INSERT = """
    INSERT INTO core.inbox
        (service, consumer, task, job_id, queue, body, content_type, content_encoding, headers, properties)
    VALUES (:service, :consumer, :task, :name, 'jobs', :body, :content_type, 'utf-8', :headers, :properties)"""
_IS_UNKNOWN = """(queue = 'jobs' AND failures @> '[{"kind": "unknown_task"}]')"""
_OUTCOMES = """
    SELECT (SELECT count(*) FROM ledger WHERE NOT starts_with(coalesce(job_id, ''), 'canary')) AS ran,
        (SELECT count(*) FROM core.dead_letters) AS dead"""


class Violation(Exception):
    pass


def generate(seed: int, size: int) -> list[Item]:
    """Return the known items, and up to `size` that the seed determines.

    They come from a new process, because Hypothesis also draws the constants of whichever modules are loaded.
    """
    script = f"import pickle, sys, {Item.__module__} as m; pickle.dump(m.draw({seed}, {size}), sys.stdout.buffer)"
    return KNOWN + (pickle.loads(subprocess.check_output([sys.executable, "-c", script], cwd=ROOT)) if size else [])


class Trial:
    """One worker that tracks every task, as the README's does. It is replaced after each violation.

    Args:
        patience: Seconds after which something that has not happened is a violation.
    """

    def __init__(self, site, pool: str = "prefork", patience: float = 90.0) -> None:
        self.site = site
        self.pool = pool
        self.patience = patience
        self.outcomes = Counter()
        self.violations = []
        self._numbers = count()
        self._start()

    def _start(self) -> None:
        options = {"harness_track": ["*"], "worker_send_task_events": True}
        self.worker = self.site.start("-P", self.pool, queues="jobs,everyone", **options)

    def run(self, item: Item) -> None:
        try:
            self.outcomes[item.way, self._check(item, f"item-{next(self._numbers)}")] += 1
        except Violation as violation:
            self.violations.append(f"{violation}: {re.sub('x{99,}', 'x…', ascii(item))} (see {self.worker.log})")
            self.worker.end()
            self.site.state.sql("TRUNCATE core.inbox, core.broadcasts, core.feeds, core.tracked_runs")
            self._start()

    def _check(self, item: Item, name: str) -> str:
        site = self.site
        self.worker.offset = self.worker.log.stat().st_size
        [before] = site.state.sql(_OUTCOMES)
        if not self._send(item, name):
            return "refused"
        # The broadcast also shows that the worker has read an earlier one.
        queues = ("jobs", "everyone") if item.way in ("broadcast", "control") else ("jobs",)
        for queue in queues:
            canary = site.send("late", queue=queue, task_id=f"canary-{queue}-{name}")
            self._wait(lambda canary=canary: site.notes(canary), f"A message behind it in {queue} did not run")
        self._wait(lambda: not site.count(f"service <> 'tests/newer' AND NOT {_IS_UNKNOWN}"), "Its row never settled")
        if site.state.sql(f"DELETE FROM core.inbox WHERE {_IS_UNKNOWN} RETURNING id"):
            return "waits for a worker that knows its task"
        if item.way == "newer row":
            if site.count(f"job_id = '{name}' AND dispatches = 0") != 1:
                raise Violation("A newer release's row did not wait")
            return "waits"
        if item.way == "control":
            self._wait(lambda: site.app.control.ping(timeout=2, limit=1), "Remote control stopped")
            if site.state.sql("SELECT FROM core.dead_letters WHERE strpos(queue, 'pidbox') > 0"):
                raise Violation("A control message became a dead letter")
            return "answered or dropped"
        return self._wait(lambda: self._find_outcome(item, before), "It vanished")

    def _find_outcome(self, item: Item, before) -> str | None:
        [now] = self.site.state.sql(_OUTCOMES)
        if now != before:
            return "dead letter" if now.dead > before.dead else "ran"
        if "expires" in item.headers and self.worker.has_logged("revoked"):
            return "expired"
        if "id" in item.headers and any(map(self.worker.has_logged, ("stale job_id", "duplicate job_id"))):
            return "repeats an ID"
        is_no_task = item.envelope or item.columns or item.properties or "task" in item.headers
        if item.way == "broadcast" and is_no_task and self.worker.has_logged("Dropping a message"):
            return "dropped"
        return None

    def _wait(self, condition, problem: str):
        deadline = time.monotonic() + self.patience
        while True:
            found = condition()
            if not self.worker.alive:
                raise Violation("The worker stopped")
            for line in filter(self.worker.has_logged, DISRUPTIONS):
                raise Violation(f"The worker logged {line!r}")
            if found:
                return found
            if time.monotonic() > deadline:
                raise Violation(problem)
            time.sleep(0.02)

    def _send(self, item: Item, name: str) -> bool:
        """Return False if the sender got an error."""
        if item.way == "published":
            return self._publish(item, name)
        if item.way in ("broadcast", "control"):
            self._insert_broadcast(item, name)
        else:
            self._insert_row(item, name)
        return True

    def _publish(self, item: Item, name: str) -> bool:
        content = {"content_type": item.content_type or "application/json", "content_encoding": "utf-8"}
        with self.site.app.producer_or_acquire() as producer:
            try:
                options = content | change({}, item.properties)
                producer.publish(item.build_body(name), "jobs", headers=item.build_headers(name), **options)
            except Exception:
                return False
        return True

    def _insert_broadcast(self, item: Item, name: str) -> None:
        exchange = "celery.pidbox" if item.way == "control" else "everyone"
        payload = item.build_envelope(name, exchange)
        if "payload" in item.columns:
            payload = item.columns["payload"].decode("latin-1").replace("\0", "")
        insert = "INSERT INTO core.broadcasts (service, exchange, payload) VALUES ('tests', :exchange, :payload)"
        self.site.state.sql(insert, exchange=exchange, payload=payload)

    def _insert_row(self, item: Item, name: str) -> None:
        service = {"job row": "tests", "message row": "tests/outbox", "newer row": "tests/newer"}[item.way]
        columns = {
            "service": service,
            "consumer": f"tests/{item.task}" if item.way == "job row" else f"tests/outside:{item.task}",
            "body": item.build_body(name),
            "content_type": item.content_type or "application/json",
            "headers": json.dumps(item.build_headers(name)).encode(),
            "properties": json.dumps(change({}, item.properties)).encode(),
        }
        self.site.state.sql(_INSERT, task=item.task, name=name, **columns | item.columns)
