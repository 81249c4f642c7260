"""The broker type is detected from any form of URL, including failover lists."""

from typing import Any

import pytest
from celery import Celery

from harness import Harness
from harness.brokers.messages import is_redis

AMQP = "amqp://guest@127.0.0.1:1//"
REDIS = "redis://127.0.0.1:1/0"


def forms(url: str) -> list[Any]:
    return [url, [url, url], (url,), f"{url};{url}", [f"{url};{url}"], url.replace("://", "s://", 1)]


def app_with(url: Any) -> Celery:
    app = Celery("forms", broker=url, set_as_current=False)
    Harness(app, database_url="postgresql://nobody@127.0.0.1:1/nothing")
    return app


@pytest.mark.parametrize("url", [*forms(AMQP), f"py{AMQP}"])
def test_amqp_url_enables_publisher_confirms(url: Any) -> None:
    app = app_with(url)
    assert not is_redis(app.conf)
    assert app.connection_for_write().transport_options == {"confirm_publish": True}


@pytest.mark.parametrize("url", forms(REDIS))
def test_redis_url_sets_restore_interval(url: Any) -> None:
    app = app_with(url)
    assert is_redis(app.conf)
    assert app.conf.broker_transport_options["unacked_restore_interval"] == 5


def test_read_and_write_urls_are_detected_separately() -> None:
    app = app_with(AMQP)
    app.conf.update(broker_read_url=[REDIS], broker_write_url=[AMQP])
    assert is_redis(app.conf)
    assert app.connection_for_write().transport_options["confirm_publish"]


def test_missing_url_defaults_to_amqp() -> None:
    app = Celery("none", set_as_current=False)
    assert not is_redis(app.conf)
    assert app.connection_for_write().transport_cls == "amqp"
