"""A job with non-JSON argument types. It records the names of the arguments that differ from `GIVEN`."""

from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from pathlib import PurePosixPath
from typing import Any, NamedTuple
from uuid import UUID

from pydantic import BaseModel, ConfigDict, Field
from sqlalchemy import text
from sqlalchemy.orm import Session

from harness import Harness, Job


class Colour(Enum):
    RED = "red"


@dataclass(frozen=True)
class Point:
    x: int
    seen: datetime


class Line(BaseModel):
    model_config = ConfigDict(strict=True, frozen=True)
    id: UUID
    price: Decimal


class Order(BaseModel):
    number: int = Field(alias="orderNumber")
    lines: list[Line]
    tags: set[str]
    note: str | None = None


class Place(NamedTuple):
    city: str
    since: date


ID = UUID("018f4a3c-0000-7000-8000-000000000001")
NOON = datetime(2026, 3, 1, 12, tzinfo=UTC)
GIVEN: dict[str, Any] = {
    "order": Order(orderNumber=7, lines=[Line(id=ID, price=Decimal("1.10"))], tags={"new", "old", "odd", "blue"}),
    "point": Point(1, NOON),
    "ids": {ID, UUID(int=1)},
    "words": frozenset(("one", "two", "three", "four")),
    "colour": Colour.RED,
    "pause": timedelta(hours=1, microseconds=5),
    "price": Decimal("0.10"),
    "at": NOON,
    "clock": time(8, 30),
    "blob": b"\x00\xff",
    "path": PurePosixPath("/tmp/a"),
    "place": Place("Praha", date(2026, 3, 1)),
    "either": NOON,
}


def install(harness: Harness) -> Any:
    """Register and return the jobs."""

    @harness.job(name="declared", shared=False)
    def declared(
        session: Session,
        job: Job,
        order: Order,
        point: Point,
        ids: set[UUID],
        words: frozenset[str],
        colour: Colour,
        pause: timedelta,
        price: Decimal,
        at: datetime,
        clock: time,
        blob: bytes,
        path: PurePosixPath,
        place: Place,
        either: str | datetime,
    ) -> None:
        got = locals()
        other = [name for name, value in GIVEN.items() if got[name] != value]
        insert = text("INSERT INTO ledger (job_id, task, note) VALUES (:id, 'declared', :note)")
        session.execute(insert, {"id": job.id, "note": " ".join(other)})

    @harness.job(name="after", shared=False)
    def after(session: Session, job: Job, result: Any, order: Order) -> None:
        """Receives the parent's result, or a failed job's ID, before its own argument."""
        insert = text("INSERT INTO ledger (job_id, task, note) VALUES (:id, 'after', :note)")
        session.execute(insert, {"id": job.id, "note": "" if order == GIVEN["order"] else repr(order)})

    @harness.job(name="makes", shared=False)
    def makes() -> Order:
        return GIVEN["order"]  # type: ignore[no-any-return]

    @harness.job(name="takes", shared=False)
    def takes(session: Session, job: Job, order: Order) -> None:
        insert = text("INSERT INTO ledger (job_id, task, note) VALUES (:id, 'takes', :note)")
        session.execute(insert, {"id": job.id, "note": "" if order == GIVEN["order"] else repr(order)})

    return declared, after, makes, takes
