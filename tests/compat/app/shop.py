"""An application that runs unchanged on every release."""

import os
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from uuid import UUID

import tenacity
from celery import Celery
from pydantic import BaseModel, ConfigDict, Field, computed_field
from sqlalchemy import text
from sqlalchemy.orm import Session

from harness import Harness, Job, Permanent, Policy

CENTURY = 100 * 365 * 86_400
TABLES = "CREATE TABLE effects (id serial, job_id text); CREATE TABLE fixed (id int)"
HOURLY = Policy(stop=tenacity.stop_after_attempt(3), wait=tenacity.wait_fixed(3600), reason="outlasts the upgrade")


class Line(BaseModel):
    model_config = ConfigDict(populate_by_name=True)

    price: Decimal = Field(alias="unitPrice")
    quantity: int = 1

    @computed_field
    def total(self) -> Decimal:
        return self.price * self.quantity


class Order(BaseModel):
    id: UUID
    at: datetime
    amount: Decimal
    weight: float = 0.5
    due: date | None = None
    lines: list[Line] = Field(default_factory=list)


NOON = datetime(2026, 3, 1, 12, tzinfo=UTC)
BRIEF = {"id": UUID(int=7), "at": NOON, "amount": Decimal("2.50")}
ORDER = Order(**BRIEF, lines=[Line(price=Decimal("1.25")), Line(price=Decimal("0.50"), quantity=2)])
#: Ways in which callers write an `Order`, by job ID.
ORDERS = {
    "dump": ORDER.model_dump(),
    "by-alias": ORDER.model_dump(by_alias=True),
    "json": ORDER.model_dump(mode="json"),
    "unset": ORDER.model_dump(exclude_unset=True),
    "no-none": ORDER.model_dump(exclude_none=True),
    "brief": BRIEF,
    "coerced": BRIEF | {"unknown": 1, "weight": "2"},
    "mixed": BRIEF | {"id": str(BRIEF["id"]), "at": NOON.isoformat(), "due": date(2026, 4, 1)},
    "numbers": BRIEF | {"amount": 3, "weight": 2, "at": NOON.astimezone(timezone(timedelta(hours=2)))},
}


def build(database_url, broker_url):
    app = Celery("shop", broker=broker_url, set_as_current=False)
    app.conf.update(task_default_queue="shop", worker_enable_remote_control=False)
    # Recorded messages and dead letters must never expire.
    harness = Harness(app, database_url=database_url, processed_ttl=CENTURY, relay_poll=0.1, sentry=False)

    def write(session, job):
        session.execute(text("INSERT INTO effects (job_id) VALUES (:id)"), {"id": job.id})

    @harness.job(name="book", shared=False)
    def book(session: Session, job: Job, order: Order, fees: dict[str, list[Decimal]] | None = None):
        write(session, job)

    @harness.job(name="step", shared=False, policy=HOURLY, on_dead="block")
    def step(session: Session, job: Job, error: str = ""):
        write(session, job)
        if error and not session.scalar(text("SELECT count(*) FROM fixed")):
            raise {"permanent": Permanent, "transient": TimeoutError}[error]("not fixed yet")

    return harness


def send_orders(harness):
    """Send the same jobs before and after the upgrade."""
    book = harness.app.tasks["book"]
    for job_id, order in ORDERS.items():
        book.apply_async([order], task_id=job_id)
    book.apply_async(kwargs={"order": BRIEF, "fees": {"card": [Decimal("0.10")]}}, task_id="keywords")
    with harness.database.begin() as session:
        harness.enqueue(session, book.s(BRIEF), job_id="enqueued")


def send_conflict(harness, amount="9.99"):
    harness.app.tasks["book"].apply_async([BRIEF | {"amount": Decimal(amount)}], task_id="brief")


def __getattr__(name):
    """Build the app for `celery -A shop:app`."""
    if name != "app":
        raise AttributeError(name)
    globals()["app"] = build(os.environ["HARNESS_DATABASE_URL"], os.environ["CELERY_BROKER_URL"]).app
    return globals()["app"]
