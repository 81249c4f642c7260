"""A fixed sample of the fuzz campaign, and tests of its checker."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.campaigns.fuzz import run
from tests.campaigns.fuzz.account import Snapshot
from tests.campaigns.fuzz.mutate import Item
from tests.conftest import BROKERS
from tests.rigs.servers import Servers
from tests.rigs.workers import State

#: This sample includes each mutation at least three times.
SEED, MESSAGES = 20_261, 200


@pytest.fixture(params=BROKERS)
def made(request: pytest.FixtureRequest, servers: Servers, database: str, tmp_path: Path) -> Iterator[run.Run]:
    amqp = request.param == "rabbitmq"
    url = servers.rabbitmq_url() if amqp else servers.redis_url()
    made = run.Run(url, database, servers.redis_url(), tmp_path, print)
    yield made
    made.close()
    if amqp:
        servers.close_rabbitmq_url(url)


def test_each_message_is_accounted_for(made: run.Run, tmp_path: Path) -> None:
    items = run.make(SEED, MESSAGES, made.raw_broker.amqp)
    try:
        made.send(items)
        made.assert_clean_shutdown(items)
    except run.Violation as broken:
        saved = run.save(broken.items, str(broken), tmp_path)
        pytest.fail(f"seed {SEED}, repeat: python -m tests.campaigns.fuzz --replay {saved}\n{broken}")
    print(f"seed {SEED}: {dict(made.outcomes)}, errors: {dict(made.logged_errors())}")
    assert min(made.outcomes[end] for end in ("done", "letter", "waiting")) > MESSAGES / 50, "messages of every kind"


def test_checker_detects_missing_records(database: str) -> None:
    state = State(database)
    try:
        assert Snapshot(state).of(Item(1, b"[[], {}, {}]", {"id": "lost", "task": "credit"})) == ""
        state.sql("INSERT INTO ledger (job_id, task) VALUES ('lost', 'credit'), ('lost', 'credit')")
        snapshot = Snapshot(state)
        assert snapshot.doubled() == ["2 effects of 'lost' by credit"]
        assert snapshot.mismatched() == ["'lost': effect without a fence"]
        state.sql("INSERT INTO core.processed_jobs VALUES ('nothing', 'tests/credit', 'done')")
        assert "'nothing': done without effect" in Snapshot(state).mismatched()
    finally:
        state.close()


def test_same_seed_generates_same_messages(tmp_path: Path) -> None:
    for amqp in (True, False):
        first, second = run.make(7, 60, amqp), run.make(7, 60, amqp)
        assert repr(first) == repr(second)
        assert repr(run.load(run.save(first, "why", tmp_path))) == repr(first)
        assert repr(run.make(8, 60, amqp)) != repr(first)
