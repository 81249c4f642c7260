"""`Attached` arguments, stored on a file system or on S3."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from celery import Celery
from pydantic import BaseModel
from sqlalchemy import text
from sqlalchemy.orm import Session

from harness import Attached, ConflictingJob, Harness, Permanent
from harness.arguments.message import digest
from harness.attachments import Attachments
from harness.brokers.messages import unpacked_body
from harness.core.errors import ConfigError, ContentNotStored, InvalidPayload
from harness.store.inbox import load_message
from tests.rigs.workers import State

LARGE = os.urandom(2000)


class Report(BaseModel):
    title: str
    lines: list[int] = []


class Shop:
    """An app with attached arguments, whose jobs run in this process."""

    def __init__(self, database: str, store: str | None, **settings: Any) -> None:
        self.seen: list[Any] = []
        self.app = Celery("shop", broker="memory://", set_as_current=False)
        self.harness = Harness(
            self.app, service="a shop", database_url=database, attach_store=store, attach_above=1000, **settings
        )

        @self.harness.job(name="book", shared=False)
        def book(session: Session, pdf: Attached[bytes], number: int = 0) -> None:
            self.seen.append(pdf.read())

        @self.harness.job(name="file", shared=False)
        def file(session: Session, report: Attached[Report]) -> None:
            self.seen.append(report.read())

        self.book, self.file = book, file

    def enqueue(self, job: Any, job_id: str, **arguments: Any) -> Any:
        """Enqueue the job and return its argument as serialized in the message."""
        with Session(self.harness.database.engine) as session, session.begin():
            self.harness.enqueue(session, job, job_id=job_id, **arguments)
        state = State(self.harness.settings.database_url)
        body = unpacked_body(load_message(state.inbox(job_id)))
        state.close()
        return next(iter(json.loads(body)[1].values()))

    def sweep(self, days: float = 30) -> int:
        harness = self.harness
        service = harness.settings.service
        return harness.attachments.sweep(harness.database, harness.store, service, days * 86_400, unpacked_body)


@pytest.fixture
def shop(database: str, tmp_path: Path) -> Iterator[Shop]:
    made = Shop(database, f"file://{tmp_path}/store")
    yield made
    made.harness.close()


def test_only_large_attachments_are_uploaded(shop: Shop, tmp_path: Path) -> None:
    small = shop.enqueue(shop.book, "small", pdf=b"tiny")
    assert "content" in small
    large = shop.enqueue(shop.book, "large", pdf=LARGE)
    assert large.keys() == {"harness_attached", "size", "url"}
    assert Path(large["url"].removeprefix("file://")).read_bytes() == LARGE
    report = Report(title="t" * 2000, lines=[1])
    model = shop.enqueue(shop.file, "model", report=report)
    for job, argument in ((shop.book, small), (shop.book, large), (shop.file, model)):
        job.apply(args=[argument], throw=True)
    assert shop.seen == [b"tiny", LARGE, report]
    shop.file.apply(args=[{"title": "plain JSON of somebody else"}], throw=True)
    assert shop.seen[-1].title.startswith("plain")
    with pytest.raises(InvalidPayload):
        shop.book.apply(args=["no bytes"], throw=True)


def test_digest_ignores_attachment_location(shop: Shop) -> None:
    first = shop.enqueue(shop.book, "one", pdf=LARGE)
    again = shop.enqueue(shop.book, "one", pdf=shop.harness.attach(LARGE))
    assert first == again, "the existing job is unchanged"
    with pytest.raises(ConflictingJob):
        shop.enqueue(shop.book, "one", pdf=LARGE[:-1])
    moved = {**first, "url": "s3://elsewhere"}
    assert digest([moved], {}) == digest([first], {}) != digest([{**first, "harness_attached": "other"}], {})
    assert digest([moved, {1}], {}) == digest([first, {1}], {}), "also alongside non-JSON arguments"


def test_missing_changed_or_forbidden_attachment_is_permanent_error(shop: Shop, tmp_path: Path) -> None:
    argument = shop.enqueue(shop.book, "a", pdf=LARGE)
    file = Path(argument["url"].removeprefix("file://"))
    file.write_bytes(LARGE + b"more")
    with pytest.raises(Permanent, match="has changed since it was sent"):
        shop.book.apply(args=[argument], throw=True)
    file.unlink()
    with pytest.raises(Permanent, match="no longer exists"):
        shop.book.apply(args=[argument], throw=True)
    for url in ("file:///etc/passwd", f"file://{tmp_path}/store/../secret"):
        with pytest.raises(Permanent, match="harness_attach_read"):
            shop.book.apply(args=[{**argument, "url": url}], throw=True)


def test_sweep_deletes_only_own_old_unreferenced_attachments(shop: Shop, tmp_path: Path) -> None:
    store = tmp_path / "store"
    named = Path(shop.enqueue(shop.book, "named", pdf=LARGE)["url"].removeprefix("file://"))
    packed = shop.enqueue(shop.book.s(pdf=LARGE).set(compression="gzip"), "packed")
    orphan = Path(str(shop.harness.attach(LARGE).url).removeprefix("file://"))
    kept = Path(str(shop.harness.attach(LARGE, keep=True).url).removeprefix("file://"))
    assert shop.sweep() == 0, "they are new"
    old = store / "a%20shop" / str((datetime.now(UTC) - timedelta(days=40)).date())
    named.parent.rename(old)
    others = store / "other" / old.name
    others.mkdir(parents=True)
    (others / orphan.name).write_bytes(b"of another service")
    assert shop.sweep(days=50) == 0
    assert shop.sweep() == 1
    assert {file.name for file in old.iterdir()} == {named.name, packed["url"].rpartition("/")[2]}
    assert (kept.exists(), (others / orphan.name).exists()) == (True, True)


def test_sweep_keeps_an_attachment_of_an_outbox_row(shop: Shop) -> None:
    file = Path(shop.enqueue(shop.book, "named", pdf=LARGE)["url"].removeprefix("file://"))
    with shop.harness.database.begin() as session:
        session.execute(text("UPDATE core.inbox SET service = service || '/outbox'"))
    file.parent.rename(file.parent.with_name("2020-01-01"))
    assert shop.sweep() == 0


def test_attachments_stay_inline_without_store(database: str) -> None:
    shop = Shop(database, None)
    assert "content" in shop.enqueue(shop.book, "large", pdf=LARGE)
    with pytest.raises(ConfigError, match="harness_attach_store"):
        shop.harness.attach(b"x")
    assert shop.sweep() == 0
    shop.harness.close()


@pytest.fixture
def s3(monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """The URL of a bucket on a mock S3 server."""
    import fsspec.config
    from moto.server import ThreadedMotoServer

    server = ThreadedMotoServer(ip_address="127.0.0.1", port=0)
    server.start()
    host, port = server.get_host_and_port()
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.setenv(name, "x")
    monkeypatch.setitem(fsspec.config.conf, "s3", {"endpoint_url": f"http://{host}:{port}"})
    import s3fs

    s3fs.S3FileSystem.clear_instance_cache()
    s3fs.S3FileSystem().makedirs("bucket", exist_ok=True)  # moto keeps its state per process
    yield "s3://bucket/attached"
    server.stop()
    s3fs.S3FileSystem.clear_instance_cache()


@pytest.mark.filterwarnings("ignore")
def test_s3_attachment_round_trips_and_outage_is_transient(s3: str, database: str) -> None:
    import fsspec.config
    import s3fs

    shop = Shop(database, s3)
    argument = shop.enqueue(shop.book, "a", pdf=LARGE)
    assert argument["url"].startswith("s3://bucket/attached/a%20shop/")
    shop.book.apply(args=[argument], throw=True)
    assert shop.seen == [LARGE]
    assert shop.sweep() == 0
    s3fs.S3FileSystem.clear_instance_cache()
    fsspec.config.conf["s3"] = {
        "endpoint_url": "http://127.0.0.1:1",
        "config_kwargs": {"retries": {"max_attempts": 0}, "connect_timeout": 1},
    }
    with pytest.raises(Exception) as error:  # noqa: PT011
        shop.book.apply(args=[argument], throw=True)
    assert not isinstance(error.value, Permanent), "the job is retried"
    with pytest.raises(Exception), Session(shop.harness.database.engine) as session:  # noqa: B017, PT011
        shop.harness.enqueue(session, shop.book, pdf=LARGE)
    shop.harness.close()


@pytest.mark.filterwarnings("ignore")
def test_s3_needs_only_object_calls_and_sees_other_writers(
    s3: str, database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    import s3fs
    from aiobotocore.client import AioBaseClient

    calls, call = set(), AioBaseClient._make_api_call

    def record(client: Any, name: str, arguments: Any) -> Any:
        calls.add(name)
        return call(client, name, arguments)

    monkeypatch.setattr(AioBaseClient, "_make_api_call", record)
    with pytest.raises(ContentNotStored):
        Attachments("s", "s3://misspelt/attached", 0).put(b"x")
    store = Attachments("s", s3, 0)
    with store.open(store.put(b"x")) as file:
        assert file.read() == b"x"
    assert calls <= {"PutObject", "HeadObject", "GetObject"}

    harness = Shop(database, s3).harness
    assert store.sweep(harness.database, harness.store, "s", 86_400, unpacked_body) == 0
    s3fs.S3FileSystem(skip_instance_cache=True).pipe(f"{s3}/s/2020-01-01/{'0' * 32}.attached", b"old")
    assert store.sweep(harness.database, harness.store, "s", 86_400, unpacked_body) == 1
    harness.close()
