"""Sources on a different broker than the app's. `tests.campaigns.sources` tests them under faults."""

from __future__ import annotations

from typing import Any

import pytest
from celery import Celery
from sqlalchemy.orm import Session

from harness import DeadLetterQueue, Harness, Hmac, Http, UsageError
from harness.core.errors import ConfigError
from harness.features.sources.source import chosen_sources

PARTNER = "amqp://me:secret@partner:5672/shop"


@pytest.fixture
def harness() -> Harness:
    made = Harness(Celery("s", broker="memory://", set_as_current=False), service="s", database_url="postgresql://x/x")

    @made.job(name="pay", shared=False)
    def pay(session: Session, points: int = 1) -> None: ...

    return made


def test_source_masks_its_password_and_replays_on_the_apps_broker(harness: Harness) -> None:
    job = harness.app.tasks["pay"]
    source = harness.source("orders", job=job, queue="orders", url=PARTNER)
    assert source.place == "queue orders, amqp://me:***@partner:5672/shop"
    assert "secret" not in repr(source)
    assert source.queue.name == "s.receive.orders"
    # The same name on the app's own broker is another queue.
    assert harness.source("own", job=job, queue="orders").reads != source.reads
    harness.source("given-up", DeadLetterQueue("orders.dead", url=PARTNER), job=job)
    for twice in ({"queue": "orders", "url": PARTNER}, {"origin": DeadLetterQueue("orders", url=PARTNER)}):
        with pytest.raises(UsageError, match="is already read by the source 'orders'"):
            harness.source("again", job=job, **twice)
    assert len(chosen_sources(harness)) == 3


@pytest.mark.parametrize("url", ["", "partner", "htp://partner", 7])
def test_wrong_url_is_rejected(harness: Harness, url: Any) -> None:
    with pytest.raises(UsageError, match="Expected a broker URL"):
        harness.source("orders", job=harness.app.tasks["pay"], queue="orders", url=url)


def test_incompatible_options_are_rejected(harness: Harness) -> None:
    job = harness.app.tasks["pay"]
    with pytest.raises(UsageError, match="queue options cannot be combined"):
        harness.source("orders", Http(path="/", verify=Hmac.github("x")), job=job, url=PARTNER)
    harness.source("orders", job=job, queue="o", exchange="shop", exchange_type="fanout", url="redis://partner")
    with pytest.raises(ConfigError, match="a fanout exchange on a Redis-protocol broker"):
        chosen_sources(harness)
