"""Send batches of messages to a real worker and check the database after each."""

from __future__ import annotations

import base64
import json
import pickle
import re
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path
from uuid import uuid4

import psutil

from harness.brokers.messages import GENERATION
from tests.campaigns.fuzz import account
from tests.campaigns.fuzz.account import IndexedItem, Snapshot
from tests.campaigns.fuzz.mutate import Item, item
from tests.campaigns.fuzz.sending import Sender
from tests.rigs.raw_messages import RawBroker
from tests.rigs.workers import ForkedWorker, State, client

BATCH = 250
#: Seconds without progress after which missing messages count as lost.
STALL_TIMEOUT = 90.0
#: Postpone jobs after their second attempt, or retries from earlier batches would occupy the worker.
_POSTPONE = "UPDATE core.inbox SET available_at = now() + interval '1 day' WHERE attempts > 1"
#: The allowed memory growth of the worker's main process, in megabytes.
MAX_GROWTH_MB = 150.0


class Violation(AssertionError):
    """The worker violated a guarantee for `items`."""

    def __init__(self, text: str, items: Sequence[Item] = ()) -> None:
        super().__init__(text)
        self.items = list(items)


class Run:
    """One worker on one broker and one database."""

    def __init__(self, broker: str, database: str, results: str, folder: Path, report: Callable[[str], None]) -> None:
        self.state, self.raw_broker, self.sender = State(database), RawBroker(broker), Sender(broker)
        self.client, self.report = client(broker), report
        self.worker = ForkedWorker(
            broker,
            database,
            folder / "worker.log",
            result_backend=results,
            harness_outage_hold=3.0,
            # Longer than a batch waits in the queue, so that the relay does not keep republishing.
            harness_lease=120.0,
            result_backend_always_retry=False,
            environment={"CANVAS": "1"},
        )
        try:
            self.worker.start()
        except BaseException:
            self.close()
            raise
        assert self.worker.process is not None
        self.parent = psutil.Process(self.worker.process.pid)
        self.sent: list[Item] = []
        self.unfinished = 0
        #: The bytes of the worker's log read so far, and the number of "ready" lines in them.
        self.log_read, self.ready = 0, 0
        self.outcomes: Counter[str] = Counter()

    def close(self) -> None:
        self.worker.stop()
        self.client.close()
        self.raw_broker.close()
        self.sender.close()
        self.state.close()

    def send(self, items: Sequence[Item]) -> None:
        """Send the items in batches. Raise `Violation` if a guarantee is violated."""
        before = self.memory()
        for start in range(0, len(items), BATCH):
            batch = [one for one in items[start : start + BATCH] if self.sender.send(one)]
            self.sent += batch
            self.account_for(batch)
            self.state.sql(_POSTPONE)
            if start == 0:
                before = self.memory()  # the baseline includes one-time imports and caches
            self.report(f"{len(self.sent)} messages, the parent has {self.memory():.0f} MB")
        grown = self.memory() - before
        if grown > MAX_GROWTH_MB:
            raise Violation(f"the worker's parent has grown by {grown:.0f} MB")
        self.assert_still_consuming(self.sent)

    def account_for(self, batch: Sequence[Item]) -> None:
        """Wait until each item has a record."""
        left, moved = [IndexedItem(one) for one in batch], time.monotonic()
        while left:
            self.assert_alive(batch)
            found = account.missing(self.state, left)
            if len(found) < len(left):
                moved = time.monotonic()
            left = found
            if left and time.monotonic() - moved > STALL_TIMEOUT:
                lost = [one.item for one in left]
                raise Violation(f"{len(lost)} messages are lost: {self.worker.text()[-3000:]}", lost)
            time.sleep(0.1)

    def assert_still_consuming(self, items: Sequence[Item]) -> None:
        """Check that the queue drains, each pool process still runs jobs, and the records are consistent."""
        deadline = time.monotonic() + STALL_TIMEOUT
        while self.raw_broker.left():
            self.assert_alive(items)
            if time.monotonic() > deadline:
                raise Violation(
                    f"the queue is not empty, {self.raw_broker.left()} are left: {self.worker.text()[-3000:]}", items
                )
            time.sleep(0.1)
        markers = [uuid4().hex for _ in range(4)]
        for marker in markers:
            self.client.send_task("credit", task_id=marker)
        while not all(self.state.fence(marker) == "done" for marker in markers):
            self.assert_alive(items)
            if time.monotonic() > deadline + STALL_TIMEOUT:
                raise Violation(f"a valid job does not run any more: {self.worker.text()[-3000:]}", items)
            time.sleep(0.1)
        self.assert_alive(items)
        snapshot = Snapshot(self.state)
        if wrong := [*snapshot.doubled(), *snapshot.mismatched()]:
            raise Violation("\n".join(wrong[:20]), items)
        self.outcomes.update(snapshot.of(one) for one in items)

    def assert_clean_shutdown(self, items: Sequence[Item]) -> None:
        """Check that shutdown requeues nothing but relayed jobs and callbacks."""
        self.worker.stop()
        ids = {key for one in items for key in account.candidate_ids(one)}
        while (raw := self.raw_broker.take()) is not None:
            known = isinstance(raw.headers.get("id"), str) and raw.headers["id"] in ids
            if known and GENERATION not in raw.headers and not raw.headers.get("parent_id"):
                raise Violation(f"{raw.headers['id']} was requeued at shutdown", items)
            self.unfinished += 1

    def assert_alive(self, items: Sequence[Item]) -> None:
        with self.worker.log.open("rb") as log:
            log.seek(self.log_read)
            more = log.read()
        self.log_read += len(more)
        self.ready += more.count(b" ready.")
        if not self.worker.alive or self.ready != 1:
            raise Violation(f"the worker is gone, or has lost its connection: {self.worker.text()[-4000:]}", items)

    def memory(self) -> float:
        return self.parent.memory_info().rss / 1e6

    def logged_errors(self) -> Counter[str]:
        """Return the log lines that report a crashed child or an unexpected error."""
        found = re.findall(
            r"(recording the outcome of|WorkerLostError|exited with|Unrecoverable|Error in timer|"
            r"the callbacks of job \S+ failed: \w+|can't be sent now)",
            self.worker.text(),
        )
        return Counter(re.sub(r"job \S+", "job", line) for line in found)


def make(seed: int, count: int, amqp: bool) -> list[Item]:
    """Generate the messages of a run."""
    return [item(seed, number, amqp) for number in range(count)]


def save(items: Sequence[Item], why: str, folder: Path | None = None) -> Path:
    """Write messages to a file that `--replay` reads."""
    with tempfile.NamedTemporaryFile("w", prefix="fuzz-", suffix=".json", dir=folder, delete=False) as file:
        json.dump({"why": why[:5000], "items": [base64.b64encode(pickle.dumps(one)).decode() for one in items]}, file)
    return Path(file.name)


def load(path: Path) -> list[Item]:
    """Read a file that `save` wrote."""
    return [pickle.loads(base64.b64decode(one)) for one in json.loads(path.read_text())["items"]]
