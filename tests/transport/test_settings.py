"""`harness://` rejects unsupported settings and gives the reason."""

from contextlib import closing

import pytest
from celery import Celery
from kombu import Exchange, Queue
from kombu.exceptions import OperationalError

from harness import Harness
from harness.core.errors import ConfigError
from harness.features.sources.source import chosen_sources
from harness.ops.checks.facts import Facts
from harness.ops.checks.postgresql import _count_connections
from harness.ops.checks.run import at_start, diagnose
from harness.schema.migrations import downgrade
from tests.transport.site import open_site


@pytest.fixture
def build(database):
    made = []

    def build(broker="harness://", **conf):
        app = Celery("shop", broker=broker, set_as_current=False)
        app.conf.update(task_default_queue="shop", **conf)
        made.append(Harness(app, database_url=database, track=["*"]))
        return made[-1]

    yield build
    for harness in made:
        harness.app.close()
        harness.close()


@pytest.mark.parametrize(
    ("conf", "reason"),
    [
        ({"broker": "sqla+postgresql://127.0.0.1:1/none"}, 'use broker="harness://"'),
        ({"result_backend": "rpc://"}, "rpc:// result backend"),
        ({"broker_write_url": "redis://127.0.0.1:1"}, "for both or for neither"),
        ({"broker": ["harness://", "redis://127.0.0.1:1"]}, "cannot fail over"),
        ({"broker_transport_options": {"max_message_size": "1 GB"}}, "max_message_size"),
        ({"harness_external_queues": ["theirs"]}, "harness_external_queues"),
        ({"task_queues": [Queue("shop", Exchange("shop", "headers"))]}, "headers exchange"),
        ({"task_routes": {"mail.*": {"priority": 3}}}, "no priority order"),
        ({"task_default_priority": 5}, "no priority order"),
        ({"broker_transport_options": {"priority_order": "high"}}, "highest_first"),
        ({"broker_transport_options": {"queue_order_strategy": "priority"}}, "queue_order_strategy"),
    ],
)
def test_worker_does_not_start(build, conf, reason):
    with pytest.raises(ConfigError, match=reason):
        at_start(build(**conf))


def test_check_accepts_the_transport(build):
    found = {each.name: each.verdict for each in diagnose(build())}
    assert [found[name] for name in ("broker", "broker-transport", "broker-support")] == ["ok"] * 3


@pytest.mark.parametrize("conf", [{"broker_url": ["harness://"]}, {"broker_url": None, "broker_transport": "harness"}])
def test_other_spellings_of_the_url_work(servers, tmp_path, conf):
    with open_site(servers, tmp_path, **conf) as site:
        site.app.conf.update(conf)
        site.start()
        assert site.wait(site.send("own_rows")) == ["0"]
        site.wait(site.send("credit"))
        assert site.app.control.ping(timeout=60, limit=1)


def test_check_counts_a_listener_for_each_worker_and_no_relay(build):
    def book(): ...

    harnesses = build(), build("memory://")
    for harness in harnesses:  # without a job, the relay is a thread on any broker
        harness.job(shared=False)(book)
    counts = [_count_connections(Facts(each, each.settings), [("prefork", 4)] * 100) for each in harnesses]
    assert counts[0] - counts[1] == 100 - 2 * 2


def test_priority_without_an_order_is_not_sent(build, state):
    with pytest.raises(ConfigError, match="priority_order"):
        build().app.send_task("mail", priority=3)
    assert state.sql("SELECT FROM core.inbox") == []


def test_url_with_a_server_is_rejected(build):
    with pytest.raises(ConfigError, match="nothing after it"):
        build("harness://db.example/shop").app.send_task("mail")


def test_source_needs_a_broker_of_its_own(build):
    harness = build()

    @harness.job(shared=False)
    def book(order_id: int): ...

    harness.source("orders", job=book, queue="orders")
    with pytest.raises(ConfigError, match="url="):
        chosen_sources(harness)


def test_older_schema_says_to_migrate(build, database):
    downgrade(database, revision="0051")
    with pytest.raises(OperationalError, match="harness migrate"):
        build().app.send_task("mail")


def test_each_app_of_a_process_sends_to_its_own_service(build, database, state):
    first = build()
    with closing(Harness(Celery("billing", broker="harness://", set_as_current=False), database_url=database)) as other:
        for harness in (first, other, first):
            harness.app.send_task("mail")
        other.app.close()
    services = [row.service for row in state.sql("SELECT service FROM core.inbox ORDER BY id")]
    assert services == ["shop/outbox", "billing/outbox", "shop/outbox"]
