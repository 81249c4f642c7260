"""A receiver is killed between store and acknowledgement, a hundred times: each message is in the inbox once."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.features.sources.running import Receiver, environment, message
from tests.rigs.forked import celery
from tests.rigs.proxy import Proxy
from tests.rigs.raw_messages import RawBroker
from tests.rigs.workers import ROOT, State, until

TIMES = 100


@pytest.mark.slow
def test_each_message_is_in_the_inbox_once(broker_url: str, database: str, tmp_path: Path) -> None:
    raw_broker, state = RawBroker(broker_url, "orders"), State(database)
    for number in range(TIMES):
        raw_broker.send(message(f"o{number}"))
    command = ["tests/features/sources/killed.py", str(TIMES)]
    done = celery(command, environment(broker_url, database), ROOT, timeout=500)
    assert done.stdout == f"died={TIMES}\n", done.stdout + done.stderr[-3000:]
    stored = {row.job_id: row.count for row in state.sql("SELECT job_id, count(*) FROM core.inbox GROUP BY job_id")}
    assert stored == {f"o{number}": 1 for number in range(TIMES)}
    # The next receiver acknowledges the remaining messages as duplicates.
    receiver = Receiver(broker_url, database, tmp_path / "log", "orders").start()
    try:
        raw_broker.empty(60)
    finally:
        receiver.kill()
    assert state.sql("SELECT count(*) FROM core.inbox")[0][0] == TIMES
    assert not receiver.count_logged("received job_id=")
    raw_broker.close()
    state.close()


def test_message_survives_a_receiver_killed_during_fetch(broker_url: str, database: str, tmp_path: Path) -> None:
    raw_broker, state, proxy = RawBroker(broker_url, "orders"), State(database), Proxy(broker_url)
    first = Receiver(proxy.url, database, tmp_path / "first", "orders").start()
    second = Receiver(broker_url, database, tmp_path / "second", "orders")
    try:
        handed = proxy.swallow("o-handed")
        raw_broker.send(message("o-handed"))
        assert handed.wait(60)
        first.kill()
        assert state.sql("SELECT count(*) FROM core.inbox")[0][0] == 0
        second.start()
        until(lambda: state.inbox("o-handed"), 60, "the message is redelivered")
    finally:
        first.kill()
        second.kill()
        proxy.close()
        raw_broker.close()
        state.close()
