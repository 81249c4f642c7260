"""On Redis, a receiver distinguishes a redelivery from a different message with the same delivery tag."""

import json
from pathlib import Path
from typing import Any

import pytest

from harness.dev.valkey import Valkey
from tests.features.sources.running import Receiver
from tests.rigs.workers import State, until


def envelope(message_id: str, **more: Any) -> str:
    """Build a kombu envelope as a sender that reuses one delivery tag would."""
    where = {"exchange": "", "routing_key": "orders"}
    properties = {"delivery_tag": "always", "delivery_info": where, "message_id": message_id}
    return json.dumps({"body": '{"item": "tea"}', "content-type": "application/json", "properties": properties} | more)


@pytest.mark.redis
def test_same_tag_and_body_are_not_the_same_message(own_redis: Valkey, database: str, tmp_path: Path) -> None:
    state = State(database)
    ids = {f"o{number}" for number in range(5)}
    own_redis.client().lpush("orders", *(envelope(one, headers={}) for one in sorted(ids)))
    receiver = Receiver(own_redis.url, database, tmp_path / "log", "orders").start()
    try:
        until(lambda: state.sql("SELECT count(*) FROM core.inbox")[0][0] == 5, 20, "each is stored")
        until(lambda: not own_redis.client().exists("orders", "unacked", "unacked_index"), 20, "each is acknowledged")
        assert {row.job_id for row in state.sql("SELECT job_id FROM core.inbox")} == ids
    finally:
        receiver.kill()
        state.close()
