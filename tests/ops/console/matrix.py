"""The permission matrix: every identity × route × tenant × level.

The expected rules are stated here independently of the implementation.
"""

from __future__ import annotations

import hashlib
import itertools
import json
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any

from fastapi import Request

from harness.ops.access.identity import Identity, Permission
from tests.ops.console.conftest import Console
from tests.rigs.dead_letters import Place, message

API = "/api/v1"
#: An attachment reference.
REPORT = {"harness_attached": hashlib.sha256(b"report").hexdigest(), "size": 6, "content": "cmVwb3J0"}
VIEW, PAYLOAD, REPLAY, EDIT, DISCARD, BULK, AUDIT, STEER, PLATFORM = (
    Permission(name)
    for name in ("view", "view_payload", "replay", "edit", "discard", "bulk", "audit", "steer", "platform")
)  # fmt: skip
#: Routes about one dead letter, with their permissions and a body.
ONE: dict[tuple[str, str], tuple[set[Permission], Any]] = {
    ("GET", "/dead-letters/{dead_letter_id}"): ({VIEW}, None),
    ("GET", "/dead-letters/{dead_letter_id}/message"): ({VIEW, PAYLOAD}, None),
    ("GET", "/dead-letters/{dead_letter_id}/attached/{sha256}"): ({VIEW, PAYLOAD}, None),
    ("GET", "/dead-letters/{dead_letter_id}/form"): ({VIEW, PAYLOAD, EDIT}, None),
    ("POST", "/dead-letters/{dead_letter_id}/replay"): ({VIEW, REPLAY}, {"seen": 9}),
    ("POST", "/dead-letters/{dead_letter_id}/retry"): ({VIEW, REPLAY}, {"seen": 9}),
    ("POST", "/dead-letters/{dead_letter_id}/discard"): ({VIEW, DISCARD}, {"note": "x", "seen": 9}),
    ("POST", "/dead-letters/{dead_letter_id}/edit-and-replay"): (
        {VIEW, PAYLOAD, EDIT},
        {"note": "x", "seen": 9, "arguments": {"account": 1}},
    ),
}
#: Tenant-scoped list routes, with functions that extract their dead letter IDs.
LISTS: dict[str, tuple[set[Permission], Callable[[Any], Iterable[int]]]] = {
    "/dead-letters": ({VIEW}, lambda answer: [row["id"] for row in answer["rows"]]),
    "/keys": ({VIEW}, lambda answer: [row["dead_letter_id"] for row in answer]),
    "/audit": ({AUDIT}, lambda answer: [row["dead_letter_id"] for row in answer]),
}
#: The remaining routes, with a concrete path.
OTHERS: dict[tuple[str, str], tuple[set[Permission], str, Any]] = {
    ("GET", "/causes"): ({VIEW}, "/causes", None),
    ("GET", "/jobs/{job_id}"): ({VIEW}, "/jobs/nobody", None),
    ("GET", "/inbox"): ({VIEW}, "/inbox", None),
    ("GET", "/heartbeats"): ({VIEW}, "/heartbeats", None),
    ("GET", "/schedule"): ({VIEW}, "/schedule", None),
    ("GET", "/pauses"): ({VIEW}, "/pauses", None),
    ("POST", "/pauses"): ({VIEW, STEER, PLATFORM}, "/pauses", {"what": "job", "name": "nobody", "note": "x"}),
    ("POST", "/pauses/resume"): ({VIEW, STEER, PLATFORM}, "/pauses/resume", {"what": "queue", "name": "none"}),
    ("POST", "/inbox/run-now"): ({VIEW, STEER}, "/inbox/run-now", {"job_id": "nobody"}),
    ("POST", "/inbox/postpone"): ({VIEW, STEER}, "/inbox/postpone", {"job_id": "nobody", "seconds": 5}),
    ("POST", "/inbox/cancel"): ({VIEW, STEER}, "/inbox/cancel", {"job_id": "nobody", "note": "x"}),
    ("POST", "/inbox/bulk"): ({VIEW, STEER, BULK}, "/inbox/bulk?task=nobody", {"action": "run-now", "expect": 1}),
    ("GET", "/runs"): ({VIEW}, "/runs", None),
    ("GET", "/running"): ({VIEW}, "/running", None),
    ("POST", "/running/cancel"): ({VIEW, STEER}, "/running/cancel", {"job_id": "nobody", "note": "x"}),
    ("POST", "/running/terminate"): ({VIEW, STEER}, "/running/terminate", {"job_id": "nobody", "note": "x"}),
    ("GET", "/running/stack"): ({VIEW, PAYLOAD}, "/running/stack?job_id=nobody", None),
    ("GET", "/tasks"): ({VIEW, PLATFORM}, "/tasks", None),
    ("GET", "/trends"): ({VIEW, PLATFORM}, "/trends", None),
    ("POST", "/schedule/run"): ({VIEW, STEER, PLATFORM}, "/schedule/run", {"name": "nobody"}),
    ("GET", "/workers"): ({VIEW}, "/workers", None),
    ("POST", "/workers/drain"): ({VIEW, STEER, PLATFORM}, "/workers/drain", {"name": "nobody"}),
    ("POST", "/workers/resume"): ({VIEW, STEER, PLATFORM}, "/workers/resume", {"name": "nobody"}),
    ("GET", "/limits"): ({VIEW, PAYLOAD, PLATFORM}, "/limits", None),
    ("POST", "/limits/override"): ({VIEW, STEER, PLATFORM}, "/limits/override", {"name": "none", "note": "x"}),
    ("POST", "/limits/reset"): ({VIEW, STEER, PLATFORM}, "/limits/reset", {"name": "none"}),
    ("GET", "/checks"): ({VIEW, PLATFORM}, "/checks", None),
    ("GET", "/metrics"): ({VIEW, PLATFORM}, "/metrics", None),
    ("GET", "/bulk"): ({VIEW}, "/bulk", None),
    ("GET", "/bulk/{act_id}"): ({VIEW}, "/bulk/999", None),
    ("POST", "/bulk/{act_id}/cancel"): ({VIEW, BULK}, "/bulk/999/cancel", None),
    ("POST", "/dead-letters/bulk"): (
        {VIEW, DISCARD, BULK},
        "/dead-letters/bulk?task=nobody",
        {"action": "discard", "expect": 1, "note": "x"},
    ),
}
#: Roles, from no permissions to all.
ROLES: tuple[set[Permission], ...] = (
    set(), {VIEW}, {VIEW, PAYLOAD}, {PAYLOAD, REPLAY, EDIT, DISCARD, BULK}, {VIEW, REPLAY}, {VIEW, PAYLOAD, EDIT},
    {VIEW, STEER}, {VIEW, DISCARD}, {VIEW, DISCARD, BULK}, {VIEW, AUDIT}, {VIEW, PLATFORM}, set(Permission),
)  # fmt: skip
TENANTS = (frozenset({"A"}), frozenset[str](), None)


@dataclass
class Matrix:
    """A console with a dead letter for each tenant and level, and a switchable identity."""

    console: Console
    letters: dict[int, tuple[str | None, int]]
    now: list[Identity | None]
    asked: int = 0
    #: Responses that violate the rules.
    wrong: list[str] = field(default_factory=list)

    def sees(self, who: Identity, letter: int) -> bool:
        tenant, level = self.letters[letter]
        is_mine = PLATFORM in who.permissions or (tenant is not None and (who.tenants is None or tenant in who.tenants))
        return is_mine and who.clearance >= level

    def ask(self, who: Identity | None, method: str, path: str, body: Any) -> Any:
        self.now[:], self.asked = [who], self.asked + 1
        return self.client.request(method, f"{API}{path}", json=body)

    def expect(self, is_right: bool, *about: object) -> None:
        if not is_right:
            self.wrong.append(repr(about)[:2000])

    def check(self, who: Identity | None, every: bool = True) -> None:
        """Check every route with this identity.

        A route that the identity may never use is tried on only the most and least visible dead letters, unless `every`
        is set.
        """
        for (method, path), (needed, body) in ONE.items():
            letters = list(self.letters)
            for letter in letters if every or self._expected(who, needed) == 200 else (letters[0], letters[-1]):
                got = self.ask(who, method, path.format(dead_letter_id=letter, sha256=REPORT["harness_attached"]), body)
                expected = self._expected(who, needed, letter)
                if expected == 200 and method == "POST":
                    expected = 409  # `seen` is stale
                self.expect(got.status_code == expected, who, method, path, self.letters[letter], got.text)
        for path, (needed, ids) in LISTS.items():
            got = self.ask(who, "GET", f"{path}?limit=200", None)
            is_right = got.status_code == self._expected(who, needed)
            if is_right and who is not None and got.status_code == 200:
                seen = {letter for letter in self.letters if self.sees(who, letter)}
                found = set(ids(got.json())) - {None}  # the entry for a list names no single dead letter
                is_right = found <= seen if path == "/audit" else found == seen
            self.expect(is_right, who, path, got.text)
        for (method, _), (needed, path, body) in OTHERS.items():
            got = self.ask(who, method, path, body)
            expected = self._expected(who, needed)
            if expected == 200 and path.startswith("/limits") and who is not None and who.clearance < 3:
                expected = 403  # keys quote arguments of any level
            if expected == 200 and path.startswith(("/jobs/", "/bulk/")):
                expected = 404  # there is none
            if expected == 200 and path in ("/tasks", "/trends") and who is not None and who.clearance < 3:
                expected = 403  # the figures include jobs of every level
            if expected == 200 and path.startswith("/running/"):
                expected = 404
            if expected == 200 and method == "POST" and who is not None and not path.startswith("/inbox/bulk"):
                expected = 409  # the object does not exist, or the selection has shrunk
                if path.startswith("/inbox/") and not (PLATFORM in who.permissions and who.clearance == 3):
                    expected = 404  # scoped callers cannot distinguish hidden from missing
                if path == "/inbox/run-now" and expected == 409:
                    expected = 200  # nothing waits
                if path == "/inbox/postpone" and expected == 409:
                    expected = 200
            self.expect(got.status_code == expected, who, method, path, got.text)

    def _expected(self, who: Identity | None, needed: set[Permission], letter: int | None = None) -> int:
        if who is None:
            return 401
        if not needed <= who.permissions:
            return 403
        if letter is not None and not self.sees(who, letter):
            return 404
        return 200

    def __post_init__(self) -> None:
        self.client = self.console.browser()


def matrix(start: Callable[..., Console], place: Place) -> Matrix:
    now: list[Identity | None] = [None]

    def identify(request: Request) -> Identity | None:
        return now[0]

    def levels(session: Any, jobs: Any) -> dict[int, int]:
        return {job.id: {0: 0, 2: 2}[job.arguments["account"]] for job in jobs}  # raises for an unknown level

    console = start(console_identify=identify, levels=levels)
    letters = {}
    for number, (tenant, level) in enumerate(itertools.product(("A", "B", None), (0, 2, 3))):
        sent = message(f"j{number}", account=level, report=REPORT)
        letter = place.dead(f"j{number}", tenant=tenant, message=sent, ordering_key=f"k{number}", sequence=1)
        payload = json.dumps({"args": [], "kwargs": {"account": level}})
        place.run("UPDATE core.dead_letters SET payload = CAST(:p AS jsonb) WHERE id = :id", p=payload, id=letter)
        place.run(f"INSERT INTO core.order_places VALUES (:id, 'billing', 'k{number}', '3', 1, true)", id=letter)
        letters[letter] = (tenant, level)
    return Matrix(console, letters, now)


def people() -> list[Identity | None]:
    """Return every combination of role, tenants and clearance."""
    every = itertools.product(ROLES, TENANTS, (0, 1, 2, 3))
    return [None, *(Identity("kim", frozenset(role), tenants, clearance) for role, tenants, clearance in every)]
