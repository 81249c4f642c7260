"""The demo's messages, and the results expected from them."""

import json
import uuid
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

FILE = Path(__file__).resolve().parents[1] / "github_ledger" / "deliveries.ndjson"
BOOK = "github_ledger.book_activity"
#: This repository has no account at first, so its deliveries become dead letters.
LATE = "Octocoders/Hello-World"

#: A ledger line: delivery ID, repository, event, action and actor.
Line = tuple[str, str, str, str | None, str]


@dataclass(frozen=True, slots=True)
class Message:
    """One message. If `body` is set, those raw bytes are sent as JSON instead of a task."""

    job_id: str
    task: str
    kwargs: dict[str, Any] = field(default_factory=dict)
    body: bytes | None = None


@dataclass(slots=True)
class Plan:
    """The messages to send and the expected results.

    `duplicates` follow `first` immediately, and `late_duplicates` at the end. `dead_letters` gives the reason for each
    job that stays dead. `replayed` jobs succeed once their account exists.
    """

    first: list[Message] = field(default_factory=list)
    duplicates: list[Message] = field(default_factory=list)
    late_duplicates: list[Message] = field(default_factory=list)
    ledger: Counter[Line] = field(default_factory=Counter)
    dead_letters: dict[str, str] = field(default_factory=dict)
    replayed: set[str] = field(default_factory=set)
    repositories: set[str] = field(default_factory=set)

    @property
    def deliveries(self) -> int:
        return len(self.first) + len(self.duplicates) + len(self.late_duplicates)

    @property
    def totals(self) -> Counter[str]:
        """Count the events per repository."""
        return Counter(repository for _, repository, _, _, _ in self.ledger.elements())


def make() -> Plan:
    """Build the plan, which is the same for every run."""
    plan = Plan()
    deliveries = [json.loads(line) for line in FILE.read_text(encoding="utf-8").splitlines()]
    for number, delivery in enumerate(deliveries):
        message = Message(delivery["id"], BOOK, {"event": delivery["event"], "payload": delivery["payload"]})
        _expect_booked(plan, message)
        if delivery["payload"]["repository"]["full_name"] == LATE:
            plan.replayed.add(message.job_id)
        plan.first.append(message)
        if number % 4 == 0:
            plan.duplicates += [message, message]
        if number % 5 == 0:
            plan.late_duplicates.append(message)
    usual = [d for d in deliveries if d["payload"]["repository"]["full_name"] != LATE]
    for task, count in (("fails_twice", 3), ("kills_its_process", 1), ("fails_always", 2)):
        for number, delivery in enumerate(usual[:count]):
            message = Message(
                _id(f"{task} {number}"),
                f"github_ledger.{task}",
                {"event": delivery["event"], "payload": delivery["payload"]},
            )
            plan.first.append(message)
            if task == "fails_always":
                plan.dead_letters[message.job_id] = "exhausted"
                plan.late_duplicates.append(message)
            else:
                _expect_booked(plan, message)
    _add_broken(plan, usual[0])
    return plan


def _add_broken(plan: Plan, good: dict[str, Any]) -> None:
    """Add deliveries with invalid payloads."""
    event, payload = good["event"], good["payload"]
    broken: dict[str, dict[str, Any]] = {
        "nothing in it": {"event": event, "payload": {}},
        "no sender": {"event": event, "payload": {**payload, "sender": None}},
        "a number for a name": {"event": event, "payload": {**payload, "repository": {"full_name": 7}}},
        "no event": {"payload": payload},
        "an argument too many": {"event": event, "payload": payload, "signature": "sha256=0"},
    }
    for name, kwargs in broken.items():
        message = Message(_id(name), BOOK, kwargs)
        plan.first.append(message)
        plan.dead_letters[message.job_id] = "invalid_payload"
    cut = json.dumps([[], good, {}]).encode()[:-100]
    message = Message(_id("cut off"), BOOK, body=cut)
    plan.first.append(message)
    plan.dead_letters[message.job_id] = "undecodable"


def _expect_booked(plan: Plan, message: Message) -> None:
    payload = message.kwargs["payload"]
    repository = payload["repository"]["full_name"]
    line = (message.job_id, repository, message.kwargs["event"], payload.get("action"), payload["sender"]["login"])
    plan.ledger[line] += 1
    plan.repositories.add(repository)


def _id(name: str) -> str:
    return str(uuid.uuid5(uuid.NAMESPACE_URL, f"https://example.com/github_ledger/{name}"))
