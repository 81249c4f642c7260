"""`harness dev` reports the configured servers without their passwords."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from harness.dev.environment import configured, without_password
from harness.dev.process import ServiceError
from harness.dev.server import lock_folder


@pytest.mark.parametrize(
    ("url", "shown"),
    [
        ("amqp://ann:s3cret@one//;amqp://ann:s3cret@two//", "amqp://one//;amqp://two//"),
        ("postgresql://one/d?user=ann&password=s3cret", "postgresql://one/d?user=ann&password=***"),
        ("redis://:s3/cr@et@one:6379/0", "redis://one:6379/0"),
    ],
)
def test_no_password_is_shown(url: str, shown: str) -> None:
    assert without_password(url) == shown


def test_failover_and_read_brokers_are_detected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "configured_app.py").write_text(
        "from celery import Celery\n"
        "app = Celery('configured_app', set_as_current=False)\n"
        "app.conf.broker_url = ['amqp://one//', 'amqp://two//']\n"
        "app.conf.broker_read_url = 'amqp://three//'\n"
    )
    monkeypatch.syspath_prepend(str(tmp_path))
    for name in ("HARNESS_DATABASE_URL", "CELERY_BROKER_URL", "CELERY_BROKER_READ_URL", "CELERY_BROKER_WRITE_URL"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(sys, "path", [*sys.path])
    found = configured("configured_app:app")
    assert found.broker == "amqp://one//;amqp://two//"
    assert found.broker_overrides == ("CELERY_BROKER_READ_URL",), (
        "without --configured it must not be the configured one"
    )


def test_folder_that_cannot_be_made_is_named(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(ServiceError, match=r"cannot create .*/file/data \(Not a directory: .*\): use another folder"):
        lock_folder(tmp_path / "file" / "data")
