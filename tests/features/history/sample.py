"""Sample runs: single ones, and the seeded traffic of a small shop, stored in the way that workers store them."""

import random
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime, timedelta
from itertools import islice
from typing import Any
from uuid import UUID

from sqlalchemy import text

from harness.arguments.redaction import MASK
from harness.db.database import Database
from harness.features.history.batches import pack
from harness.features.history.queries import RunBatches
from harness.features.history.values import StoredRun
from harness.store.store import Store

SERVICE = "billing"
WEEK = 7 * 86_400
WORKERS = ("celery@worker-1", "celery@worker-2", "celery@worker-3")
#: The ID of the task that begins `checkout`.
CHECKOUT = "0b7c3f52-91e4-4d0a-b6a8-5f2e1c7d9a34"


def run(job_id: str, ago: float = 0.0, **fields: Any) -> StoredRun:
    """Return a run that finished `ago` seconds ago."""
    finished_at = datetime.now(UTC) - timedelta(seconds=ago)
    usual = StoredRun(job_id, "pay", 1, "payments", WORKERS[0], "completed", finished_at)
    return usual._replace(**{"wait": 0.01, "duration": 0.25, "arguments": {}} | fields)


def record(database: Database, runs: Iterable[StoredRun], *, together: int = 10_000, service: str = SERVICE) -> None:
    """Store runs, as if a worker had buffered `together` of them for each write."""
    remaining = iter(runs)
    batches = []
    while buffered := list(islice(remaining, together)):
        batches += pack(buffered)
    with database.begin() as session:
        Store.of("core").get(RunBatches).add(session, service, batches)


def traffic(
    count: int, seconds: float, *, first_order: int = 100_000, end: datetime | None = None
) -> Iterator[StoredRun]:
    """Yield about `count` runs, evenly spread over the last `seconds`. A third of them have a parent."""
    chance = random.Random(first_order)
    start = (end or datetime.now(UTC)) - timedelta(seconds=seconds)
    parent = None
    for number in range(count):
        order = first_order + number // 3
        task, queue, arguments = (
            ("shop.charge_card", "payments", {"order_id": order, "cents": chance.randrange(500, 30_000)}),
            ("shop.send_receipt", "mail", {"order_id": order, "to": f"customer-{order % 9973}@example.com"}),
            chance.choice([("shop.update_index", "search", {"product_id": order % 2000}), ("shop.sync", "search", {})]),
        )[number % 3]
        job_id = str(UUID(int=chance.getrandbits(128), version=4))
        yield StoredRun(
            job_id=job_id,
            task=task,
            attempt=1,
            queue=queue,
            worker=WORKERS[number // 5 % 3],
            outcome=chance.choices(("completed", "retried", "failed"), (97, 2, 1))[0],
            finished_at=start + timedelta(seconds=seconds * number / count),
            wait=chance.expovariate(20),
            duration=chance.lognormvariate(-2, 1),
            parent_id=parent if number % 3 == 1 else None,
            root_id=parent if number % 3 == 1 else None,
            arguments=arguments,
        )
        parent = job_id


def fill(database: Database, count: int, *, together: int = 5) -> None:
    """Fill the empty table with a week of runs. At most 100,000 are generated, and SQL repeats those."""
    copies = -(-count // 100_000)
    seconds = (WEEK - 3600) / copies
    record(database, traffic(count // copies, seconds), together=together)
    copy = """INSERT INTO core.run_batches SELECT at - make_interval(secs => :back), id, size, 0, :service, keys, runs
        FROM sample ORDER BY at"""
    with database.begin() as session:
        session.execute(text("CREATE TEMPORARY TABLE sample ON COMMIT DROP AS TABLE core.run_batches"))
        session.execute(text("TRUNCATE core.run_batches"))
        for number in reversed(range(copies)):
            session.execute(text(copy), {"back": number * seconds, "service": SERVICE})


def checkout(ago: float = 600.0) -> list[StoredRun]:
    """Return the runs of order 4711: a tree of tasks, one of which needed three attempts."""
    order = {"order_id": 4711}
    charge = order | {"cents": 12_900, "card_token": MASK}
    steps = (  # task, parent, attempt, outcome, due, wait, duration, arguments
        ("checkout", None, 1, "completed", 0.0, 0.1, 0.7, order),
        ("reserve_stock", "checkout", 1, "completed", 0.4, 0.2, 1.1, order),
        ("update_index", "reserve_stock", 1, "completed", 1.6, 1.4, 0.5, {"product_id": 88}),
        ("charge_card", "checkout", 1, "retried", 0.7, 0.3, 2.0, charge),
        ("charge_card", "checkout", 2, "retried", 4.0, 0.1, 2.0, charge),
        ("charge_card", "checkout", 3, "completed", 8.1, 0.1, 0.9, charge),
        ("render_invoice", "charge_card", 1, "completed", 9.0, 0.3, 2.4, order),
        ("send_receipt", "render_invoice", 1, "completed", 11.6, 0.6, 0.8, order | {"to": "customer-7@example.com"}),
        ("notify_warehouse", "charge_card", 1, "failed", 9.1, 0.9, 1.5, order),
    )
    ids = {step[0]: str(UUID(int=random.Random(step[0]).getrandbits(128), version=4)) for step in steps}
    ids["checkout"] = CHECKOUT
    return [
        run(
            ids[task],
            ago - due - wait - duration,
            task=f"shop.{task}",
            attempt=attempt,
            outcome=outcome,
            worker=WORKERS[index % 3],
            wait=wait,
            duration=duration,
            parent_id=ids.get(parent or ""),
            root_id=parent and CHECKOUT,
            arguments=arguments,
        )
        for index, (task, parent, attempt, outcome, due, wait, duration, arguments) in enumerate(steps)
    ]
