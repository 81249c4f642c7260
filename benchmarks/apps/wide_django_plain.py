"""Plain Celery's side of the Django cases in `benchmarks.width`. Each task writes its row after its last callback."""

from contextlib import suppress
from typing import Any

from celery import Celery
from django.db import transaction

from benchmarks.apps.django_orm import Entry, credit

app = Celery("wide_django_plain", set_as_current=False)
app.conf.task_default_queue = "wide_django_plain"


def register_closures(count: int) -> None:
    orders: list[dict[str, Any]] = [{"id": number, "state": "paid"} for number in range(count)]
    for index in range(count):
        transaction.on_commit(lambda index=index: orders[index]["id"])  # type: ignore[misc]
    transaction.on_commit(lambda: credit(count, 1, 0.0))


def open_blocks(count: int) -> None:
    """Run a statement and register a callback in each block, and roll half of the blocks back."""
    for index in range(count):
        with suppress(LookupError), transaction.atomic():
            Entry.objects.filter(pk=-index).update(points=1)
            transaction.on_commit(lambda: None)
            if index % 2:
                raise LookupError(index)
    transaction.on_commit(lambda: credit(count, 1, 0.0))


HANDLERS = {"closures": register_closures, "blocks": open_blocks}
for name, handler in HANDLERS.items():
    app.task(name=name, shared=False)(handler)
