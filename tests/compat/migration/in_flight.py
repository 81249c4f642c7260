"""Orders that one release sends and another runs."""

from dataclasses import dataclass
from itertools import count, product

from harness.core.job_ids import hash_id
from harness.schema import migrations
from tests.compat.app.shop import TABLES
from tests.compat.leased import APPS, Site
from tests.compat.migration.releases import RELEASED
from tests.rigs.servers import run_sql
from tests.rigs.workers import until

OLD = RELEASED["a21ae87f"]
VERSIONS = ("old", "new")
FIELDS = {"lines": [{"unitPrice": "19.90"}], "placed_at": "2026-01-02T03:04:05+02:00", "coupon": None}
#: The task and options of each case. A retry waits for an hour, or until the test makes it due.
CASES = {
    "plain": ("order", {}),
    "enqueued": ("order", {}),
    "delayed": ("order", {"countdown": 1}),
    "retried": ("order", {}),
    "failed": ("order", {}),
    "fresh": ("offer", {"expires": 86_400}),
    "expired": ("offer", {"expires": -60}),
    "expired while waiting": ("offer", {"countdown": 3, "expires": 2}),
}


@dataclass
class Sent:
    case: str
    sender: str
    job_id: str | int
    queue: str
    order: dict

    @property
    def name(self):
        return self.order["name"]

    @property
    def keys(self):
        """The IDs under which the two versions may store the job."""
        return {str(self.job_id), hash_id(str(self.job_id))}

    @property
    def is_rejected(self):
        """Whether the old worker gets an integer. The new producer sends its text."""
        return isinstance(self.job_id, int) and self.sender == self.queue == "old"

    @property
    def is_dropped(self):
        return self.case.startswith("expired")


class OrderShop(Site):
    """The site of `order_shop`, on the old release's schema."""

    def __init__(self, database, broker, folder):
        super().__init__(APPS / "order_shop.py", database, broker, folder)
        self.clients = {}
        self.sent = []
        self._numbers = count(1)
        migrations.upgrade(database, revision=OLD.revision)
        run_sql(database, f"{TABLES}; ALTER TABLE effects ADD data jsonb, ADD given text[]")

    def send(self, case, sender, id_type, queue, *, held=False):
        number = next(self._numbers)
        job_id = number if id_type is int else f"order-{number}"
        name = f"{case} {job_id} from {sender} to {queue}"
        if held:
            self.gates.close(name)
        client = self.clients[sender]
        send = client.enqueue if case == "enqueued" else client.send
        task, options = CASES[case]
        order = send(task, FIELDS | {"name": name}, job_id, queue, options)
        self.sent.append(Sent(case, sender, job_id, queue, order))
        return self.sent[-1]

    def send_cases(self, sender, *, queue):
        """Send every case with both types of ID. The old `enqueue` raises for an integer."""
        for case in product(CASES, [sender], (str, int)):
            if case != ("enqueued", "old", int):
                self.send(*case, queue)

    def resend(self, job, sender, queue):
        task, options = CASES[job.case]
        fields = FIELDS | {"name": job.name, "token": job.order["token"]}
        self.clients[sender].send(task, fields, job.job_id, queue, options)

    def list_letters(self):
        return dict(run_sql(self.database, "SELECT job_id, reason FROM core.dead_letters WHERE resolved_at IS NULL"))

    def list_fences(self):
        return dict(run_sql(self.database, "SELECT job_id, state FROM core.processed_jobs"))

    def wait_for(self, read, expected):
        """Wait until `read()` returns `expected`, and otherwise show the difference."""
        try:
            until(lambda: read() == expected, 180)
        except AssertionError:
            assert read() == expected

    def wait_for_first_outcomes(self):
        """Wait until each job has succeeded, has been dropped, awaits its retry or is a dead letter."""
        fences, letters = {}, {}
        for job in self.sent:
            key = hash_id(str(job.job_id)) if job.is_rejected else str(job.job_id)
            if job.is_rejected or job.case == "failed":
                letters[key] = "undecodable" if job.is_rejected else "permanent"
            is_dead = key in letters or job.is_dropped
            fences[key] = "dead" if is_dead else "waiting" if job.case == "retried" else "done"
        self.wait_for(self.list_fences, fences)
        assert self.list_letters() == letters

    def finish_retries(self):
        """Make the retries due, and return the IDs that are still in the inbox."""
        is_backing_off = "attempts > 0 AND leased_until IS NULL AND available_at > now() + interval '30 minutes'"
        run_sql(self.database, f"UPDATE core.inbox SET available_at = now() WHERE {is_backing_off}")
        return run_sql(self.database, "SELECT job_id FROM core.inbox")
