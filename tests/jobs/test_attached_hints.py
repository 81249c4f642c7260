"""Test which annotations give a job access to the attachment store."""

from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Annotated, Any, Generic, Literal, Optional, TypeVar

import pytest
from celery import Celery
from pydantic import BaseModel

from harness import Attached, Harness

T = TypeVar("T")
CONTENT = b"a statement"
type Pdf = Attached[bytes]
type Tree[Leaf] = Leaf | list[Tree[Leaf]]


class Box(BaseModel, Generic[T]):
    item: T


@pytest.fixture
def harness(tmp_path: Path) -> Iterator[Harness]:
    with Celery("shop", broker="memory://", set_as_current=False) as app:
        yield Harness(app, database_url="postgresql:///unused", attach_store=f"file://{tmp_path}")


def receive(harness: Harness, hint: Any, value: Any, validate: bool) -> Any:
    """Return `value` as a handler receives it for a parameter annotated `hint`."""

    def book(pdf): ...

    book.__annotations__["pdf"] = hint
    job = harness.job(name="book", shared=False, validate=validate)(book)
    return job.spec.signature.validate([value], {})[0][0]


def same(value: Any) -> Any:
    return value


@pytest.mark.parametrize("validate", [True, False])
@pytest.mark.parametrize(
    ("hint", "wrap", "unwrap"),
    [
        (Attached[bytes], same, same),
        (Attached, same, same),
        (Pdf, same, same),
        (list[Pdf], lambda one: [one], lambda many: many[0]),
        (Tree[Pdf], same, same),
        ("Attached[bytes]", same, same),
        ("Attached[bytes] | None", same, same),
        (Optional["Attached[bytes]"], same, same),
        (Annotated[Attached[bytes], "a PDF"], same, same),
        (list[Attached[bytes]], lambda one: [one], lambda many: many[0]),
        (Iterable[Attached[bytes]], lambda one: [one], lambda many: many[0]),
        (dict[str, tuple[Attached[bytes] | None, ...]], lambda one: {"a": [one]}, lambda many: many["a"][0]),
        (Box[Attached[bytes]], lambda one: {"item": one}, lambda box: box.item),
    ],
)
def test_handler_can_read_a_stored_attachment(
    harness: Harness, hint: Any, wrap: Callable[[Any], Any], unwrap: Callable[[Any], Any], validate: bool
) -> None:
    stored = harness.attach(CONTENT)
    reference = {"harness_attached": stored.sha256, "size": stored.size, "url": stored.url}
    assert unwrap(receive(harness, hint, wrap(reference), validate)).read() == CONTENT


@pytest.mark.parametrize("hint", [Literal["Attached[bytes]"], Annotated[int, "was Attached[bytes]"]])
def test_hint_that_only_mentions_attached_is_not_validated(harness: Harness, hint: Any) -> None:
    assert receive(harness, hint, "7", validate=False) == "7"
