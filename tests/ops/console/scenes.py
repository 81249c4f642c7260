"""Bring jobs and workers into a given state, and read what the console says about them."""

import html
import re
import time

from harness.db.dbapi.direct import DirectSql
from harness.features.status.queries import JobColumns, Statuses, StopRequest
from harness.ops.jobs import steer
from harness.relay.leasing import Dispatch
from harness.store.fence import FenceState, Key
from harness.store.leases.holders import RUN, Holder
from harness.store.monitoring.activity import Activity
from harness.store.pauses import What
from tests.rigs.dead_letters import SERVICE, arrival

API, KEY = "/api/v1", Key("j", f"{SERVICE}/pay")
OWNER = JobColumns(*KEY, SERVICE, "pay", None)
PAGES = ("/", "/workers", "/schedule", "/jobs", "/jobs?state=scheduled", "/jobs?state=queued", "/api/v1/workers")


class Scene:
    """Brings jobs into a state with the statements that workers and relays use. Each method returns the scene."""

    def __init__(self, place, harness):
        self.place, self.store, self.harness = place, place.store, harness

    def do(self, write):
        with self.place.database.begin() as session:
            write(session)
        return self

    def sql(self, statement):
        self.place.run(statement)
        return self

    def add(self, job_id="j", *, due="-2 days", failure=None, **more):
        failures = [{"kind": failure, "error_type": "Timeout", "message": "no answer"}] if failure else []
        options = {"failures": failures, "attempts": int(failure == "transient"), "fresh": True}
        self.do(lambda session: self.store.inbox.add(session, arrival(job_id, **more), **options))
        times = f"created_at = now() - interval '2 days', available_at = now() + interval '{due}'"
        return self.sql(f"UPDATE core.inbox SET {times} WHERE job_id = '{job_id}'")

    def relay(self, error=None):
        """Publish the due rows or set them aside. With `error`, the broker refuses them."""
        with self.place.database.begin() as session:
            rows = Dispatch(self.store.inbox).lease(session, SERVICE, limit=10, lease=300, longest=300)
            self.store.inbox.release(session, rows if error else [], delay=60, error=error)
        return self

    def pause(self, **options):
        steer.pause(self.harness, What.job, "pay", reason="bank down", actor="ann", **options)
        return self.relay()

    def resume(self):
        steer.resume(self.harness, What.job, "pay", actor="ann")
        return self.do(lambda session: self.store.pauses.release(session, SERVICE))

    def park(self, name):
        return self.do(lambda session: self.store.waiters.park(DirectSql.of(session), KEY, name, None))

    def hold(self, name=RUN, job_id="j", lease=300.0, run=77):
        holder = Holder(run, SERVICE, KEY.consumer, job_id, "pay", None, "w1", lease)
        return self.do(lambda session: self.store.holders.add(DirectSql.of(session), holder, name))

    def claim(self, seconds=300):
        self.place.fence("j", FenceState.CLAIMED)
        return self.do(lambda session: self.store.inbox.mark_claimed(session, KEY, 77, seconds_left=seconds))

    def start(self):
        run = Holder(77, SERVICE, KEY.consumer, "j", "pay", None, "w1", 300.0)
        statuses = self.store.get(Statuses)
        return self.do(lambda session: statuses.start(DirectSql.of(session), run, binding=True, takes_lease=False))

    def stop(self):
        request = StopRequest("by ann: wrong file", True)
        return self.do(lambda session: self.store.get(Statuses).request_stop(DirectSql.of(session), OWNER, request))

    def report(self):
        job = {"job_id": "j", "task": "pay", "tenant": None, "started": 1.8e9}
        status = {"run": "r", "name": "w1", "completed": 0, "retried": 0, "busy": 1, "concurrency": 1, "queues": {}}
        return self.do(lambda session: Activity("core").report(session, SERVICE, status | {"running": [job]}))

    def dead(self, job_id="j", **more):
        self.place.dead(job_id, **more)
        return self

    def done(self, job_id="j"):
        self.place.done(job_id)
        return self

    def block(self):
        self.dead("first", ordering_key="k", sequence=1)
        return self.sql("INSERT INTO core.order_places VALUES (1, 'billing', 'k', '3', 1, true)")

    def merge(self, *, skipped=False):
        return self.done().sql(
            "INSERT INTO core.merged_jobs (job_id, consumer, service, task, survivor, skipped) "
            f"VALUES ('j', 'billing/pay', 'billing', 'pay', 'new', {skipped})"
        )


def read_page(client, url):
    """Return a page's text without its markup."""
    return " ".join(html.unescape(re.sub(r"<[^>]*>", " ", client.get(url).text)).split())


def report(place, name="w1", age=0, **more):
    """Store a worker's report that is `age` seconds old."""
    status = {"run": name, "name": name, "completed": 0, "retried": 0, "busy": 0, "concurrency": 1}
    with place.database.begin() as session:
        Activity("core").report(session, SERVICE, status | {"running": [], "queues": {}} | more)
    place.run("UPDATE core.workers SET seen_at = now() - :age * interval '1 s' WHERE run = :run", age=age, run=name)


def hold(place, total=2):
    """Report a worker that holds a task with an ETA for each of two tenants."""
    tasks = [
        {"job_id": f"id-{tenant}", "task": f"task-{tenant}", "tenant": tenant, "eta": time.time() + 600}
        | {"attempt": 1, "root_id": "root", "arguments": {"order_id": f"value-{tenant}"}}
        for tenant in "AB"
    ]
    report(place, versions={}, unfinished={"scheduled": {"total": total, "tasks": tasks}})
