"""The relay shares capacity fairly and honours in-flight limits."""

from __future__ import annotations

import threading
from collections import Counter
from typing import Any

from harness.outcomes.outcome import Completed
from harness.store.inbox import Caps
from tests.delivery.ordering.lane import Lane

MANY = """
    INSERT INTO core.inbox (service, consumer, task, job_id, body, headers, properties, queue, tenant, priority,
        ordering_key, sequence)
    SELECT 's', :consumer, 't', :mark || g, 'x', '{}', '{}', 'q', :tenant, :priority, :key,
        CASE WHEN CAST(:key AS text) IS NOT NULL THEN nextval('core.inbox_generation') END
    FROM generate_series(1, :count) g
"""


def many(lane: Lane, mark: str, count: int, **more: Any) -> None:
    given = {"consumer": "s/t", "tenant": None, "priority": 0, "key": None} | more
    lane.all(MANY, mark=mark, count=count, **given)


def marks(names: list[str]) -> Counter[str]:
    return Counter(name.rstrip("0123456789") for name in names)


def test_every_tenant_and_every_job_has_its_share(lane: Lane) -> None:
    many(lane, "big", 1000, tenant="big")
    many(lane, "small", 3, tenant="small")
    many(lane, "none", 1000)
    many(lane, "other job", 40, consumer="s/other")
    sent = marks(lane.relay(batch=100))
    assert sent == {"big": 25, "small": 3, "none": 25, "other job": 25}
    assert sum(sent.values()) < 100, "a lane's unused share is left for the next batch"
    sent = marks(lane.relay(batch=100))
    assert sent["big"] >= 33


def test_more_tenants_than_a_batch_are_served_in_turn(lane: Lane) -> None:
    for number in range(30):
        many(lane, f"tenant{number:02}-", 5, tenant=f"tenant{number:02}")
    relay = lane.make_relay(batch=10)
    served: Counter[str] = Counter()
    for _ in range(3):
        lane._new.clear()
        relay.step()
        served += Counter(name.split("-")[0] for name in lane._new)
    assert len(served) == 30
    assert set(served.values()) == {1}


def test_priority_applies_across_tenants(lane: Lane) -> None:
    many(lane, "low", 200, tenant="a")
    many(lane, "high", 8, tenant="b", priority=7)
    assert marks(lane.relay(batch=10)) == {"high": 8, "low": 2}


def test_in_flight_limit_holds_across_relays(lane: Lane) -> None:
    many(lane, "job", 200)
    many(lane, "tenant", 50, tenant="one")
    many(lane, "free", 50, consumer="s/free")
    caps = Caps({"s/t": 7})
    relays = [lane.make_relay(caps=lambda: caps) for _ in range(4)]
    in_flight = "SELECT count(*) FROM core.inbox WHERE consumer = 's/t' AND leased_until > now()"
    most = []

    def work(relay: Any) -> None:
        for _ in range(12):
            relay.step()
            most.append(lane.one(in_flight))

    threads = [threading.Thread(target=work, args=(relay,)) for relay in relays]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert max(most) == 7
    assert lane.one("SELECT count(*) FROM core.inbox WHERE consumer = 's/free' AND leased_until > now()") == 50
    for name in [name for name in lane.sent if not name.startswith("free")][:3]:
        assert isinstance(lane.run(name), Completed)
    assert len(lane.relay(caps=caps)) == 3
    assert lane.one(in_flight) == 7


def test_default_in_flight_limit_applies_to_every_job(lane: Lane) -> None:
    for consumer in ("s/a", "s/b"):
        many(lane, consumer[2:], 20, consumer=consumer)
    assert marks(lane.relay(caps=Caps({"s/a": 2}, default=5))) == {"a": 2, "b": 5}


def test_job_that_outlasts_its_lease_stays_in_flight(lane: Lane) -> None:
    lane.put("a", "b", key=None)
    caps = Caps({"s/t": 1})
    [first] = lane.relay(lease=0, caps=caps)
    published: list[str] = []
    assert isinstance(lane.run(first, lambda: published.extend(lane.relay(caps=caps))), Completed)
    assert published == []
    assert lane.relay(caps=caps) == [*{"a", "b"} - {first}]


def test_expired_lease_is_published_again_in_its_own_place(lane: Lane) -> None:
    """Its message may be lost, or may still be in the broker."""
    many(lane, "job", 50)
    caps = Caps({"s/t": 2})
    first = lane.relay(lease=0, caps=caps)
    assert len(first) == 2
    assert lane.relay(caps=caps) == first
    assert lane.relay(caps=caps) == []


def test_tenants_take_turns_under_in_flight_limit(lane: Lane) -> None:
    for tenant in "abc":
        many(lane, tenant, 5, tenant=tenant)
    relay = lane.make_relay(caps=lambda: Caps({"s/t": 1}))
    for _ in range(6):
        relay.step()
        lane.run(lane._new[-1])
    assert marks(lane.ran) == {"a": 2, "b": 2, "c": 2}


def test_job_that_waits_for_its_turn_is_not_in_flight(lane: Lane) -> None:
    lane.put("a", "b", "c", "d")
    caps = Caps({"s/t": 2})
    for _ in range(4):
        lane.relay(caps=caps)
    lane.put("free", key="other")
    assert lane.relay(caps=caps) == ["free"]


def test_backlog_of_one_key_does_not_keep_another_from_a_free_slot(lane: Lane) -> None:
    many(lane, "hot", 2000, key="hot")
    many(lane, "cold", 3, key="cold")
    many(lane, "free", 3)
    relay = lane.make_relay(batch=50, caps=lambda: Caps({"s/t": 3}))
    for _ in range(15):
        relay.step()
    assert lane._new == ["hot1", "cold1", "free1"]
    assert not relay.step()


def test_backlog_of_one_key_is_set_aside_while_another_tenant_fills_the_slots(lane: Lane) -> None:
    many(lane, "hot", 2000, key="hot", tenant="a")
    many(lane, "cold", 1, key="cold", tenant="a")
    many(lane, "busy", 100, tenant="b")
    relay = lane.make_relay(batch=50, caps=lambda: Caps({"s/t": 2}))
    for _ in range(5):
        while relay.step():
            pass
        lane.all("DELETE FROM core.inbox WHERE job_id LIKE 'busy%' AND dispatches > 0")
    assert "cold1" in lane._new
    assert lane.one("SELECT count(*) FROM core.inbox WHERE dispatches > 0") == 2


def test_backlog_of_one_key_is_scanned_once(lane: Lane) -> None:
    many(lane, "hot", 2000, key="hot")
    many(lane, "free", 3)
    relay = lane.make_relay(batch=50)
    steps = 0
    while relay.step():
        steps += 1
        assert steps < 60
    assert sorted(marks(lane._new).items()) == [("free", 3), ("hot", 1)]
    assert lane.one("SELECT count(*) FROM core.inbox WHERE leased_until IS NULL") == 0
    assert relay.dispatcher.cursor.looked == 0
