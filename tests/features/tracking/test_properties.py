"""A message that is sent again keeps the application's properties."""

import json
from urllib.parse import urlsplit

import pytest
from celery import Celery
from redis import Redis

from harness import Harness
from harness.ops.jobs.steer import What, pause, resume
from tests.features.tracking.shop import Shop
from tests.rigs.workers import until


@pytest.fixture
def operator(database):
    harness = Harness(Celery("shop", broker="memory://", set_as_current=False), database_url=database, sentry=False)
    harness.app.task(name="early", shared=False)(list_properties)
    yield harness
    harness.close()


def list_properties(shop, task_id):
    return [json.loads(event[1]) for event in shop.events()[task_id] if event[0] == "properties"]


def hold_then_replay(shop, operator, send):
    """Return the properties with which a task ran after a pause, and then in its replay."""
    pause(operator, What.job, "early", reason="a test", actor="ops")
    shop.start()
    send()
    until(lambda: shop.state.sql("SELECT FROM core.inbox WHERE relay_error = 'paused'"), 60)
    resume(operator, What.job, "early", actor="ops")
    shop.client.send_task("harness.replay", [shop.dead_letter("order").id])
    return until(lambda: list_properties(shop, "order")[1:] and list_properties(shop, "order"), 60)


@pytest.mark.parametrize("broker", [pytest.param("redis", marks=pytest.mark.redis), "harness://"])
def test_custom_properties_survive_a_pause_and_a_replay(request, operator, database, tmp_path, broker):
    own = {"acting_user": "ada", "user_id": 42, "scope": {"shops": [1, 2]}}
    with Shop(request.getfixturevalue("redis_url") if broker == "redis" else broker, database, tmp_path) as shop:
        runs = hold_then_replay(shop, operator, lambda: shop.send("order", "properties", "raise_once", **own))
    assert [{name: run.get(name) for name in own} for run in runs] == [own, own]


def test_property_never_becomes_an_option_of_publish(redis_url, operator, database, tmp_path):
    options = {"exchange": "nowhere", "retry": 1, "declare": 7, "serializer": "x", "compression": "x", "self": 1}

    def send():
        shop.send("order", "properties", "raise_once", acting_user="ada", queue="draft")
        with Redis.from_url(redis_url) as broker:
            message = json.loads(broker.rpop("draft"))
            message["properties"] |= options | {"delivery_info": {"exchange": "", "routing_key": shop.queue}}
            broker.lpush(shop.queue, json.dumps(message))

    with Shop(redis_url, database, tmp_path) as shop:
        assert [run["acting_user"] for run in hold_then_replay(shop, operator, send)] == ["ada", "ada"]


def test_rabbitmq_gets_neither_an_expiration_nor_another_users_id(rabbitmq_url, database, tmp_path):
    login = urlsplit(rabbitmq_url).username
    with Shop(rabbitmq_url, database, tmp_path) as shop:
        shop.start()
        for task_id in ("own", "foreign"):
            options = {"user_id": login, "timestamp": 1234, "expires": 600, "delivery_mode": 1}
            shop.send(task_id, "properties", "raise_once", **options)
            shop.dead_letter(task_id)
        # As if another user had sent it.
        shop.state.sql(
            "UPDATE core.dead_letters SET properties = convert_to(replace(convert_from(properties, 'UTF8'), :a, :b), "
            "'UTF8') WHERE job_id = 'foreign'",
            a=f'"{login}"',
            b='"somebody"',
        )
        shop.client.send_task("harness.replay", [[letter.id for letter in shop.state.letters()]])
        for task_id, user in (("own", login), ("foreign", None)):
            first, replayed = until(lambda id=task_id: list_properties(shop, id)[1:] and list_properties(shop, id), 60)
            assert "expiration" in first
            seen = [replayed.get(name) for name in ("user_id", "timestamp", "expiration", "delivery_mode")]
            assert seen == [user, 1234, None, 2]
