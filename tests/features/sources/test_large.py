"""Large messages use bounded memory, and are neither lost nor retried forever."""

from __future__ import annotations

import hashlib
import json
import re
from pathlib import Path

from kombu import Connection

from harness.brokers.messages import LARGEST
from harness.features.sources.subscription import MAX_HELD_BYTES
from tests.features.sources.running import Receiver
from tests.rigs.raw_messages import RawBroker
from tests.rigs.workers import State, until

MB = 1024 * 1024
#: The memory allowed per byte of held messages. It covers the message, its text, the row and the statement.
EACH = 15


def body(size: int) -> bytes:
    return b'{"item": "' + b"x" * (size - 12) + b'"}'


def send(url: str, **bodies: bytes) -> None:
    with Connection(url) as connection, connection.Producer() as producer:
        for name, one in bodies.items():
            producer.publish(one, routing_key="orders", content_type="application/json", message_id=name)


def peak(receiver: Receiver) -> int:
    """Return the receiver's peak memory use in bytes."""
    assert receiver.process is not None
    status = Path(f"/proc/{receiver.process.pid}/status").read_text()
    found = re.search(r"VmHWM:\s+(\d+) kB", status)
    assert found is not None
    return int(found[1]) * 1024


def test_large_messages_use_bounded_memory(rabbitmq_url: str, database: str, tmp_path: Path) -> None:
    """Limits and messages are scaled down to an eighth."""
    state, raw_broker = State(database), RawBroker(rabbitmq_url, "orders")
    receiver = Receiver(rabbitmq_url, database, tmp_path / "log", "orders")
    receiver.environment["TEST_LOWER_LIMITS"] = "1"
    receiver.start()
    try:
        idle, large, too_large = peak(receiver), body(2 * MB), body(LARGEST // 8 + MB)
        send(rabbitmq_url, **{f"m{number}": large for number in range(5)})
        until(lambda: state.sql("SELECT count(*) FROM core.inbox")[0][0] == 5, 120, "each is a job")
        assert peak(receiver) - idle < (MAX_HELD_BYTES // 8 + len(large)) * EACH, "not for all five"
        send(rabbitmq_url, too_large=too_large)
        until(lambda: state.sql("SELECT 1 FROM core.dead_letters"), 120, "it is dead-lettered")
        assert peak(receiver) - idle < len(too_large) * EACH
        [letter] = state.sql(
            "SELECT reason, error_message, length(body) AS size, sha256(body) = :digest AS same "
            "FROM core.dead_letters WHERE job_id = 'too_large'",
            digest=hashlib.sha256(too_large).digest(),
        )
        assert (letter.reason, letter.size, letter.same) == ("undecodable", len(too_large), True)
        assert f"the limit is {LARGEST // 8:,}" in letter.error_message
        raw_broker.empty(60)
        assert receiver.alive
    finally:
        receiver.kill()
        raw_broker.close()
        state.close()


def test_oversized_message_is_truncated(broker_url: str, database: str, tmp_path: Path) -> None:
    """The dead letter keeps its first bytes, full length and digest."""
    state, raw_broker = State(database), RawBroker(broker_url, "orders")
    receiver = Receiver(broker_url, database, tmp_path / "log", "orders")
    receiver.environment["TEST_SMALL_LIMITS"] = "1"
    receiver.start()
    try:
        kept, cut = body(1_900_000), body(2_100_000)
        send(broker_url, kept=kept, cut=cut, small=body(20))
        until(lambda: len(state.letters()) == 2, 60, "both are dead-lettered")
        until(lambda: state.inbox("small"), 60, "the receiver continues")
        whole, beginning = state.letter("kept"), state.letter("cut")
        assert bytes(whole.body) == kept
        assert (bytes(beginning.body), beginning.reason) == (cut[:1_000_000], "undecodable")
        truncation = json.loads(bytes(beginning.headers))["harness_cut"]
        assert truncation == {"bytes": len(cut), "sha256": hashlib.sha256(cut).hexdigest()}
        raw_broker.empty(60)
        assert receiver.alive
    finally:
        receiver.kill()
        raw_broker.close()
        state.close()
