"""For any mix of tenants, priorities, queues, keys, pauses, limits and future rows, every due row is published.

Set `RELAY_SEEDS` to try more mixes.
"""

from __future__ import annotations

import os
import random
from collections import Counter
from dataclasses import dataclass, replace
from itertools import count

import pytest
from sqlalchemy import text

from harness.outcomes.outcome import Events
from harness.relay import lane_search
from harness.relay.loop import Relay
from harness.store.enqueue import Entry
from harness.store.inbox import Caps, InboxRow
from harness.store.pauses import What
from harness.store.store import Store
from tests.delivery.ordering.lane import SERVICE, Lane
from tests.rigs.publishing import assemble_relay, row_by_row
from tests.rigs.workers import until

TASKS = ("a", "b", "c")
#: The tenant whose backlog never ends.
FLOOD = "flood"


@dataclass(frozen=True)
class Job:
    name: str
    task: str
    tenant: str | None
    queue: str
    priority: int
    key: str | None
    is_due: bool


class World:
    """Relays, and a stand-in for the workers, that check each publication."""

    def __init__(self, lane: Lane, rng: random.Random) -> None:
        self.lane, self.rng, self.numbers = lane, rng, count()
        self.tenants = [None, *(f"tenant{number}" for number in range(rng.choice((1, 8, 60))))]
        self.caps = Caps({f"s/{task}": rng.randint(1, 4) for task in TASKS if rng.random() < 0.3})
        self.pauses: set[tuple[What, str]] = set()
        self.jobs: dict[str, Job] = {}
        self.waiting: dict[str, Job] = {}
        self.running: dict[str, Job] = {}
        self.violations: list[str] = []
        self.highest_first = rng.random() < 0.5
        self.relays = [self.build_relay() for _ in range(rng.randint(1, 3))]

    def build_relay(self) -> Relay:
        options = {"batch": self.rng.choice((3, 10, 40)), "highest_first": self.highest_first}
        publish = row_by_row(self.publish)
        return assemble_relay(
            self.lane.database, self.lane.store, SERVICE, publish, Events(), caps=lambda: self.caps, **options
        )

    def add(self, jobs: int, **fixed: object) -> None:
        rng, entries = self.rng, []
        for _ in range(jobs):
            is_due = rng.random() < 0.6
            key = f"key{rng.randrange(5)}" if is_due and rng.random() < 0.15 else None
            route = (rng.choice(TASKS), rng.choice(self.tenants), rng.choice("qr"), rng.choice((-5, 0, 0, 0, 4, 200)))
            job = replace(Job(f"job{next(self.numbers)}", *route, key, is_due), **fixed)
            self.jobs[job.name] = self.waiting[job.name] = job
            arrival = self.lane.arrival(job.name, job.key, job.task, tenant=job.tenant, priority=job.priority)
            entries.append(Entry(replace(arrival, message=replace(arrival.message, queue=job.queue))))
        statement = self.lane.store.enqueueing.insert(SERVICE, entries)
        # As if their transaction had begun up to two hours ago.
        age = rng.choice((0, 0, 30, 7200))
        move = "UPDATE core.inbox SET available_at = now() + :seconds * interval '1 s' WHERE job_id = ANY(:names)"
        added = [self.jobs[entry.key.job_id] for entry in entries]
        with self.lane.database.begin() as session:
            session.execute(statement.sql, statement.values)
            for is_due, seconds in ((True, -age), (False, 86_400)):
                names = [job.name for job in added if job.is_due == is_due]
                session.execute(text(move), {"seconds": seconds, "names": names})

    def toggle_pause(self) -> None:
        rng = self.rng
        targets = [(What.job, rng.choice(TASKS)), (What.queue, "r"), (What.tenant, "tenant0"), (What.key, "key0")]
        target = rng.choice(targets)
        if target in self.pauses:
            self.resume(target)
            return
        self.pauses.add(target)
        with self.lane.database.begin() as session:
            self.lane.store.pauses.put(session, SERVICE, *target, reason="test", actor="test")

    def resume(self, target: tuple[What, str]) -> None:
        self.pauses.remove(target)
        with self.lane.database.begin() as session:
            self.lane.store.pauses.end(session, SERVICE, *target, rate=10_000)

    def is_paused(self, job: Job) -> bool:
        targets = {(What.job, job.task), (What.queue, job.queue), (What.tenant, job.tenant), (What.key, job.key)}
        return bool(targets & self.pauses)

    def publish(self, row: InboxRow) -> None:
        job = self.jobs[row.job_id]
        running = Counter(f"s/{other.task}" for other in self.running.values())
        first_of_key = next((other for other in (self.running | self.waiting).values() if other.key == job.key), None)
        checks = {
            "twice": job.name not in self.waiting,
            "early": not job.is_due,
            "while paused": self.is_paused(job),
            "over its limit": running[row.consumer] >= self.caps.of.get(row.consumer, len(self.jobs)),
            "out of order": job.key is not None and first_of_key != job,
        }
        self.violations += [f"{job} was published {how}" for how, failed in checks.items() if failed]
        self.waiting.pop(job.name, None)
        self.running[job.name] = job

    def work(self, share: float) -> None:
        """Finish about this share of the published jobs, then let one relay poll."""
        done = [self.running.pop(name) for name in list(self.running) if self.rng.random() < share]
        self.lane.all("DELETE FROM core.inbox WHERE job_id = ANY(:names)", names=[job.name for job in done])
        for key in {job.key for job in done if job.key is not None}:
            self.lane.store.wake.next_in_key(self.lane.database, SERVICE, key)
        with self.lane.database.begin() as session:
            self.lane.store.pauses.release(session, SERVICE)
        self.rng.choice(self.relays).step()

    def drain(self) -> None:
        """Work until every job that may run has been published, while one tenant keeps a backlog."""

        def is_drained() -> bool:
            for _ in range(10):
                if sum(job.tenant == FLOOD for job in self.waiting.values()) < 50:
                    # In the least urgent class, because a more urgent backlog is meant to hold up the others.
                    priority = 0 if self.highest_first else 9
                    self.add(100, task="a", tenant=FLOOD, queue="q", priority=priority, key=None, is_due=True)
                self.work(1.0)
            return not self.overdue()

        until(is_drained, 120, "every due job is published")

    def overdue(self) -> list[Job]:
        blocked, found = set[str | None](), []
        for job in self.waiting.values():
            if self.is_paused(job) and job.key is not None:
                blocked.add(job.key)
            elif job.is_due and job.tenant != FLOOD and not self.is_paused(job) and job.key not in blocked:
                found.append(job)
        return found


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(int(os.environ.get("RELAY_SEEDS", "6"))))
def test_every_due_row_is_published(lane: Lane, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    rng = random.Random(seed)
    # Small pages and long cooldowns make a few hundred rows behave like a million.
    monkeypatch.setattr(lane_search, "PAGE", rng.choice((2, 7, 1000)))
    monkeypatch.setattr(lane_search, "COOLDOWN_PER_ENTRY", rng.choice((0.0, 1e-4)))
    lane.store = Store("core")
    world = World(lane, rng)
    for _ in range(40):
        choice = rng.random()
        if choice < 0.25:
            world.add(rng.choice((1, 5, 50)))
        elif choice < 0.35:
            world.toggle_pause()
        elif choice < 0.4:
            world.relays[0] = world.build_relay()
        else:
            world.work(rng.random())
    world.drain()
    for target in sorted(world.pauses):
        world.resume(target)
    world.drain()
    assert world.violations == []
    assert not any(job.is_due and job.tenant != FLOOD for job in world.waiting.values())
