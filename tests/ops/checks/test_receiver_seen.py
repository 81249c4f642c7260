"""The receiver-seen check reports sources without a running receiver."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy.orm import Session

from harness.schema.migrations import downgrade
from tests.features.sources.running import Receiver
from tests.ops.checks.rig import CheckedApp, checked_app
from tests.rigs.workers import State, until


def sources(*names: str) -> Any:
    def declare(harness: Any) -> None:
        @harness.job(name="take", shared=False)
        def take(session: Session, item: str = "") -> None: ...

        for name in names:
            harness.source(name, job=take, queue=name)

    return declare


def asked(database: str, *names: str, receive: str = "worker") -> CheckedApp:
    return CheckedApp(
        database, "memory://", {"harness_service": "tests", "harness_receive": receive}, jobs=sources(*names)
    )


def seen(checked: CheckedApp) -> list[tuple[str, str]]:
    found = [row for row in checked.report()["findings"] if row["name"] == "receiver-seen"]
    return [(row["verdict"], row["what"]) for row in found]


@pytest.fixture
def receiver(redis_url: str, database: str, tmp_path: Path) -> Iterator[Receiver]:
    made = Receiver(redis_url, database, tmp_path / "log", "orders", "github")
    yield made
    made.kill()


def test_receiver_counts_only_for_its_own_sources_while_alive(receiver: Receiver, database: str) -> None:
    state = State(database)
    both, one = asked(database, "orders", "github"), asked(database, "orders", "strict", receive="off")
    never = ("warning", "No receiver of the source 'orders' was ever seen.")
    assert seen(both)[0] == never
    assert both.report("--strict", "--accept", "broker-transport", "--accept", "beat-seen")["code"] == 1
    receiver.start()
    until(lambda: seen(both)[0][0] == "ok", 60, "it is seen")
    [(_, text)] = seen(both)
    assert text.startswith("Seen: orders on ")
    assert "github on " in text
    assert seen(one) == [("warning", "No receiver of the source 'strict' was ever seen; harness_receive = \"off\".")]
    assert receiver.stop() == 0
    state.sql("UPDATE core.presence SET seen_at = now() - interval '300 seconds' WHERE role = 'receiver'")
    assert [re.sub(r"3\d\d s$", "300 s", text.partition(" (")[0]) for _, text in seen(both)] == [
        "No receiver of the source 'orders' was seen for 300 s",
        "No receiver of the source 'github' was seen for 300 s",
    ]
    assert "Run `celery -A yourapp harness receive`" in both.findings()["receiver-seen"]["do"]
    for made in (both, one):
        made.close()
    state.close()


def test_app_without_sources_needs_no_receiver(database: str) -> None:
    with checked_app(database, "memory://") as checked:
        assert seen(checked) == [("ok", "")]


def test_missing_presence_table_gives_unknown(database: str) -> None:
    downgrade(database, revision="0001")
    checked = asked(database, "orders")
    [(verdict, text)] = seen(checked)
    assert (verdict, "presence table" in text) == ("unknown", True)
    checked.close()
