"""Load test on a million dead letters and a million waiting jobs.

Twenty users take turns to open a page per second each, then 100,000 dead letters are replayed.
"""

from __future__ import annotations

import gc
import os
import random
import re
import sys
import time
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

import httpx2

from harness.dev.process import ProcessTree
from harness.ops.access.identity import Permission
from harness.ops.access.queries import Tokens
from harness.ops.letters.causes import count_causes
from tests.campaigns.console.budgets import PAGES
from tests.features.history import sample
from tests.rigs.dead_letters import SERVICE, Place
from tests.rigs.servers import run_sql

USERS, GROUPS = 20, 10_000
#: The most recorded runs: a week of one every three seconds.
RUNS = 200_000
APP = """
import os
from celery import Celery
from harness import Harness
app = Celery("billing", broker=os.environ["BROKER_URL"], set_as_current=False)
app.conf.update(task_default_queue="payments", worker_hijack_root_logger=False)
harness = Harness(app, sentry=False, history=True)
def pay() -> None: ...
for number in range(100):
    harness.job(name=f"pay{number}", shared=False)(pay)
"""
#: A tenth of the dead letters have one cause, whose messages all differ.
FILL = """
INSERT INTO core.dead_letters (
    service, consumer, task, job_id, body, content_type, content_encoding, headers, properties, queue, tenant, payload,
    reason, attempts, deliveries, error_type, error_message, traceback, fingerprint, failures, created_at, updated_at
)
SELECT 'billing', 'billing/pay' || g % 100, 'pay' || g % 100, 'job-' || n, '[[], {}, {}]', 'application/json', 'utf-8',
    convert_to('{"id": "job-' || n || '", "task": "pay' || g % 100 || '"}', 'UTF8'), '{}', 'payments', 't' || n % 50,
    jsonb_build_object('args', jsonb_build_array(), 'kwargs', jsonb_build_object('account', n)),
    'exhausted', 5, 1, 'Timeout',
    'no answer from ' || CASE g WHEN 0 THEN 'account-' || n ELSE g::text END || ' in 10 s',
    'Traceback', 'f' || g, '[]', at, at
FROM (
    SELECT n, CASE WHEN n % 10 = 0 THEN 0 ELSE n % :groups END AS g,
        now() - (CAST(:all - n AS float8) / :all) * interval '7 days' AS at
    FROM generate_series(:first, :last) n
) each
"""
#: Disables the trigger that would copy each message.
LOG = """
SET LOCAL session_replication_role = replica;
INSERT INTO core.audit_log (service, actor, action, letter_id, consumer, job_id, tenant)
SELECT service, 'w1', 'dead_lettered', id, consumer, job_id, tenant FROM core.dead_letters ORDER BY id
"""
#: Of a thousand jobs, 50 are retrying, 49 are held, one is in flight and the others are scheduled. A few are stuck.
WAITING = """
INSERT INTO core.inbox (
    service, consumer, task, job_id, body, content_type, content_encoding, headers, properties, queue, tenant,
    correlation_id, available_at, attempts, failures, relay_error, leased_until
)
SELECT 'billing', 'billing/pay' || n % 100, 'pay' || n % 100, 'wait-' || n, '[[], {}, {}]', 'application/json', 'utf-8',
    convert_to('{"id": "wait-' || n || '", "task": "pay' || n % 100 || '"}', 'UTF8'), '{}', 'payments', 't' || n % 50,
    'c' || n, now() + interval '1 day' + n * interval '10 ms', (m < 50)::int,
    CASE WHEN m < 50 THEN '[{"kind": "transient", "error_type": "Timeout", "message": "no answer"}]'
        ELSE '[]' END::jsonb,
    CASE WHEN m BETWEEN 50 AND 98 THEN 'waits for: lock:' || m - 50 WHEN n % 20000 = 999 THEN 'no such queue' END,
    CASE WHEN m BETWEEN 50 AND 99 OR n % 20000 = 999 THEN now() + interval '1 day' END
FROM (SELECT n, n / 7 % 1000 AS m FROM generate_series(:first, :last) n) each
"""
#: A week of counts for each task and their queue, in half hours and lately in minutes.
COUNTS = """
WITH slots AS (
    SELECT date_bin('1 min', now(), '2000-01-01') - ago * interval '1 min' AS slot FROM generate_series(0, 299) ago
    UNION SELECT date_bin('30 min', now(), '2000-01-01') - ago * interval '30 min' FROM generate_series(0, 335) ago
), tasks AS (
    INSERT INTO core.task_counts
    SELECT 'billing', slot, 'pay' || n, 900, 9, 1, 900, 45, array_fill(15, '{60}'), array_fill(18, '{50}'), 'payments'
    FROM slots, generate_series(0, 99) n ORDER BY slot
)
INSERT INTO core.queue_counts
SELECT 'billing', slot, 'payments', 90000, 900, 100, 90000, 4500, array_fill(1500, '{60}'), array_fill(1800, '{50}'), 12
FROM slots
"""
FENCES = """
INSERT INTO core.processed_jobs (job_id, consumer, state)
SELECT job_id, consumer, 'dead' FROM core.dead_letters ORDER BY id LIMIT :count
"""


def report(what: str) -> None:
    print(f"{time.strftime('%H:%M:%S')} {what}", flush=True)


def fill(place: Place, letters: int, waiting: int = 0) -> None:
    """Write a week of dead letters with their audit entries and causes, and the waiting jobs."""
    step = 50_000
    for first in range(1, letters + 1, step):
        last = min(first + step - 1, letters)
        place.run(FILL, first=first, last=last, all=letters, groups=GROUPS)
        count_causes(place.database, place.store, SERVICE)
        # A step stands for hours, in which autovacuum would have run. Otherwise the bloat depends on the fill's speed.
        run_sql(place.url, "VACUUM core.causes, core.cause_tenants")
        report(f"{last:,} dead letters written")
    for first in range(1, waiting + 1, step):
        place.run(WAITING, first=first, last=(last := min(first + step - 1, waiting)))
        report(f"{last:,} waiting jobs written")
    place.run(COUNTS)
    sample.fill(place.database, min(letters // 5, RUNS))
    sample.record(place.database, sample.checkout())
    place.run(LOG)
    run_sql(place.url, "VACUUM ANALYZE")  # or autovacuum would work through the whole fill during the measurement


def list_paths(place: Place) -> dict[str, str]:
    """Return a path for each page, with IDs that exist at any size."""
    numbers = {"id": 777, "group": 321, **find_causes(place)}
    return {page: page.format(**numbers) for page in PAGES}


def find_causes(place: Place) -> dict[str, int]:
    """Return the IDs of an ordinary cause and of the large one."""
    query = "SELECT id FROM core.causes WHERE fingerprint = :fingerprint"
    return {"cause": place.one(query, fingerprint="f77"), "large": place.one(query, fingerprint="f0")}


class Load:
    """A console in a process of its own, for the dead letters of `place`."""

    def __init__(self, place: Place, folder: Path, broker: str) -> None:
        self.place, self.folder = place, folder
        (folder / "shop.py").write_text(APP)
        self.environment = os.environ | {"HARNESS_DATABASE_URL": place.url, "BROKER_URL": broker}
        with place.database.begin() as session:
            options = {"permissions": set(Permission), "tenants": None, "clearance": 3}
            secret = place.store.get(Tokens).create(session, SERVICE, "load", **options)
        self.headers = {"Authorization": f"Bearer {secret}"}

    @contextmanager
    def celery(self, *arguments: str) -> Iterator[ProcessTree]:
        """Run a Celery command, and stop it and its children on exit."""
        command = [sys.executable, "-m", "celery", "-A", "shop", *arguments]
        log = self.folder / f"{arguments[0]}.log"
        log.unlink(missing_ok=True)  # it names the previous port
        process = ProcessTree(command, folder=self.folder, log=log, env=self.environment)
        try:
            yield process
        finally:
            process.end()

    @contextmanager
    def console(self) -> Iterator[str]:
        """Start the console and yield its URL."""
        with self.celery("harness", "console", "--port", "0") as process:
            log = self.folder / "harness.log"
            found = process.wait_until(lambda: re.search(r" at (http://\S+)/;", log.read_text()), 60, "it answers")
            yield found[1]

    def pages(self, seconds: float) -> dict[str, list[float]]:
        """Have every user open a random page each second, and return each page's times in seconds."""
        last = self.place.one("SELECT max(id) FROM core.dead_letters")
        causes = self.place.one("SELECT array_agg(id ORDER BY id) FROM core.causes")
        large = find_causes(self.place)["large"]
        took: dict[str, list[float]] = defaultdict(list)

        def open_pages(person: int, client: httpx2.Client) -> None:
            chance = random.Random(person)
            for second in range(round(seconds)):
                time.sleep(max(0.0, start + second + person / USERS - time.monotonic()))
                page, begun = chance.choice(PAGES), time.monotonic()
                numbers = {"id": chance.randint(1, last), "cause": chance.choice(causes), "large": large}
                got = client.get(page.format(**numbers, group=chance.randrange(GROUPS)))
                took[page].append(time.monotonic() - begun)
                assert got.status_code in (200, 404), (page, got.status_code, got.text.split("<main")[-1][:500])

        with self.console() as url, ExitStack() as stack, ThreadPoolExecutor(USERS) as people:
            # Creating a client takes long enough to upset the users' turns.
            connect = partial(httpx2.Client, base_url=url, headers=self.headers, timeout=300)
            first, *clients = (stack.enter_context(connect()) for _ in range(1 + USERS))
            for path in list_paths(self.place).values():  # warm up
                first.get(path)
            gc.freeze()  # a pause in this client would be counted as the console's latency
            start = time.monotonic()
            futures = [people.submit(open_pages, *each) for each in enumerate(clients)]
            while time.monotonic() < start + seconds:
                time.sleep(min(10.0, seconds))
                report(f"{sum(map(len, took.values()))} pages opened")
            for each in futures:
                each.result()
        return took

    def replay(self, count: int, seconds: float) -> str:
        """Replay the oldest dead letters through a real worker, and return a timing summary."""
        self.place.run(FENCES, count=count)
        with (
            self.celery("worker", "-c", "1", "-Q", "payments"),
            self.console() as url,
            httpx2.Client(base_url=f"{url}/api/v1", headers=self.headers, timeout=60) as client,
        ):
            begun = time.monotonic()
            body = {"action": "replay", "expect": count, "limit": count, "rate": None, "stop_after": None}
            act = client.post("/dead-letters/bulk", json=body)
            assert act.status_code == 202, act.text
            while True:
                now = client.get(f"/bulk/{act.json()['id']}").json()
                took = time.monotonic() - begun
                done = f"{now['total'] - now['waiting']:,} replayed in {took:.0f} s, {now['succeeded']:,} succeeded"
                report(done)
                assert now["refused"] == now["failed_again"] == 0, now
                if not now["waiting"]:
                    return done
                assert took < seconds, f"{done}: timed out after {seconds:.0f} s"
                time.sleep(5)
