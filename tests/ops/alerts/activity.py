"""Store the reports and heartbeats that workers and sidecars would write."""

import time

from harness.outcomes.totals import Successes
from harness.store.monitoring.activity import Activity
from harness.store.monitoring.heartbeats import RELAY, WATCH
from tests.rigs.dead_letters import SERVICE

NO_BEAT = "silent:beat:harness.replay"


def report(place, *running, **status):
    """Store the report of a worker that is running these jobs."""
    status = {"run": "1", "name": "w1@host", "completed": 0, "retried": 0, "concurrency": 1, "reserved": 0} | status
    with place.database.begin() as session:
        status = {"queues": {}, "tasks": {}, "busy": len(running), "running": running} | status
        Activity("core").report(session, SERVICE, status)


def run(age, idle=None, **more):
    """Describe a job that started `age` seconds ago and last made progress `idle` seconds ago."""
    now = time.time()
    job = {"job_id": "j1", "task": "pay", "tenant": None, "queue": "jobs", "started": now - age}
    return job | {"progressed": now - (age if idle is None else idle)} | more


def succeed(place, longest=(), entries=()):
    """Store a worker's summary of its successful runs."""
    with place.database.begin() as session:
        Activity("core").save_successes(session, SERVICE, Successes(dict(longest), set(entries)))


def seen(place, role, name, age=0):
    """Store a heartbeat that is `age` seconds old."""
    with place.database.begin() as session:
        place.store.heartbeats.touch(session, SERVICE, role, name)
    change = "UPDATE core.presence SET seen_at = now() - :age * interval '1 s' WHERE role = :role AND name = :name"
    place.run(change, age=age, role=role, name=name)


def lose_worker(place, age):
    """Store a worker, relay and watch that were last seen `age` seconds ago."""
    report(place, queues={"celery": None})
    place.run("UPDATE core.workers SET seen_at = now() - :age * interval '1 s'", age=age)
    seen(place, RELAY, "host", age)
    seen(place, WATCH, "w1@host", age)
