"""The relay's statements for paused inbox rows."""

from __future__ import annotations

import time

import pytest

from harness.store.fence import FenceState
from harness.store.pauses import What
from tests.ops.jobs.relaying import send
from tests.rigs.dead_letters import SERVICE, Place, arrival


def pause(place: Place, what: What, name: str, **more: object) -> None:
    with place.database.begin() as session:
        place.store.pauses.put(session, SERVICE, what, name, reason="the bank is down", actor="ann", **more)  # type: ignore[arg-type]


def end(place: Place, what: What, name: str, **more: float) -> bool:
    with place.database.begin() as session:
        return place.store.pauses.end(session, SERVICE, what, name, **more) is not None


def send_twice(place: Place, began: float) -> int:
    """Assert that two rounds send one second's credit at two jobs a second, plus at most what accrued since `began`."""
    first, second = len(send(place)), len(send(place))
    assert 2 <= first <= first + second <= 2 + 2 * (time.monotonic() - began)
    return first + second


def put(place: Place, *job_ids: str, task: str = "pay", **more: object) -> None:
    with place.database.begin() as session:
        for job_id in job_ids:
            assert place.store.inbox.add(session, arrival(job_id, task, **more))


@pytest.mark.parametrize(
    ("what", "name"), [(What.job, "pay"), (What.queue, "payments"), (What.tenant, "acme"), (What.key, "k1")]
)
def test_pause_holds_only_its_target(place: Place, what: What, name: str) -> None:
    pause(place, what, name)
    put(place, "held", tenant="acme", ordering_key="k1")
    other = arrival("free", "ship", tenant="other", ordering_key="k2")
    with place.database.begin() as session:
        assert place.store.inbox.add(session, other)
    expected = [] if what is What.queue else ["free"]
    assert send(place) == expected
    assert place.waiting("held").dispatches == 0
    assert end(place, what, name)
    assert send(place) == sorted({"held", "free"} - set(expected))
    assert not end(place, what, name)


def test_pause_expires(place: Place) -> None:
    put(place, "a")
    pause(place, What.job, "pay", until=3600.0)
    assert send(place) == []
    place.run("UPDATE core.pauses SET until = now(), released_at = now() - interval '1 s'")
    assert send(place) == ["a"]
    place.run("UPDATE core.pauses SET until = now() - interval '11 s', released_at = now() - interval '1 s'")
    assert send(place) == []
    assert place.one("SELECT count(*) FROM core.pauses") == 0


def test_resume_is_rate_limited(place: Place) -> None:
    put(place, *(f"j{n:02}" for n in range(35)))
    pause(place, What.job, "pay")
    assert send(place) == []
    began = time.monotonic()
    assert end(place, What.job, "pay", rate=2.0)
    for left in range(35 - send_twice(place, began), 0, -10):  # the burst is capped at five seconds' worth
        place.run("UPDATE core.pauses SET released_at = now() - interval '1 hour'")
        assert len(send(place)) == min(left, 10)
    put(place, "new")
    assert send(place) == ["new"], "a job enqueued after the pause is not held"


def test_throttled_job_runs_at_its_rate(place: Place) -> None:
    pause(place, What.job, "pay", rate=2.0)
    put(place, *"abcde")
    put(place, "other", task="ship")
    assert send(place) == ["other"]
    began = time.monotonic()
    place.run("UPDATE core.pauses SET released_at = now() - interval '1 s'")
    sent = send_twice(place, began)
    pause(place, What.tenant, "acme")
    put(place, "f", tenant="acme")
    place.run("UPDATE core.pauses SET released_at = now() - interval '1 hour'")
    assert len(send(place)) == 5 - sent
    place.run("UPDATE core.pauses SET released_at = now() - interval '1 hour'")
    assert send(place) == [], "f is paused by its tenant as well"


def test_expired_claim_is_settled_during_pause(place: Place) -> None:
    """The handler has already run, so the pause does not apply."""
    put(place, "a")
    place.fence("a", FenceState.CLAIMED)
    pause(place, What.job, "pay")
    assert send(place) == ["a"]
