"""The last release and the current code respect each other's locks, slots, unique keys and cancellations.

Each has a worker with a queue of its own, and a web process. They share a database and a broker.
"""

from itertools import count
from typing import Any, NamedTuple

import pytest

from harness.schema import migrations
from tests.compat.app.shop import TABLES
from tests.compat.leased import Shop
from tests.compat.migration.releases import LAST, NEWEST, Release, this
from tests.rigs.servers import run_sql
from tests.rigs.workers import until

#: The version that runs the relay, and the schema's revision.
STAGES = sorted({("old", LAST.revision), ("old", NEWEST), ("new", NEWEST)})
_keys = count()


class Side(NamedTuple):
    """One of the two versions. Its worker consumes `queue`."""

    release: Release
    queue: str
    client: Any

    def send(self, task, key, job_id):
        self.client.send(task, key, job_id, self.queue)

    def enqueue(self, task, key, job_id):
        self.client.enqueue(task, key, job_id, self.queue)


@pytest.fixture(scope="module", params=STAGES, ids="-relay-".join)
def deployment(request, last, servers, tmp_path_factory):
    """Run both versions on one revision. The worker that starts first runs the relay."""
    relay, revision = request.param
    database = servers.databases().make_empty()
    migrations.upgrade(database, revision=revision)
    run_sql(database, TABLES)
    releases = {"old": last, "new": this()}
    with Shop(database, servers.redis_url(), tmp_path_factory.mktemp("shop")) as shop:
        sides = {queue: Side(release, queue, shop.start_client(release)) for queue, release in releases.items()}
        for side in sorted(sides.values(), key=lambda side: side.queue != relay):
            shop.start_worker(side.release, side.queue)
            side.enqueue("lock", side.queue, side.queue)
            assert shop.wait_for_start(side.queue) == side.release.tree
        yield shop, sides
    servers.databases().drop(database)


@pytest.fixture(params=[("old", "new"), ("new", "old")], ids="-then-".join)
def scene(request, deployment):
    """Return the shop, the version that acts first, the other one, and an unused key."""
    shop, sides = deployment
    yield shop, *(sides[name] for name in request.param), f"k{next(_keys)}-"
    for gate in shop.folder.glob("*.gate"):
        gate.unlink()


def hold(shop, side, task, key, job_id):
    """Keep a job running on one side's worker."""
    shop.gates.close(job_id)
    side.send(task, key, job_id)
    assert shop.wait_for_start(job_id) == side.release.tree


@pytest.mark.redis
@pytest.mark.parametrize("form", ["", "_in_steps"], ids=["atomic", "non-atomic"])
@pytest.mark.parametrize(("task", "name"), [("lock", "lock:account"), ("slot", "limit:builds")], ids=["lock", "slot"])
def test_jobs_wait_for_the_other_versions_holder(scene, task, name, form):
    shop, first, second, key = scene
    holder, *waiters = jobs = [key + each for each in ("holder", "sent", "enqueued")]
    hold(shop, first, task + form, key, holder)
    second.send(task, key, waiters[0])
    shop.assert_waits(waiters[0], f"{name}:{key}")
    second.enqueue(f"{task}_in_steps", key, waiters[1])
    shop.assert_waits(waiters[1], f"{name}:{key}")
    assert {side.client.status(waiters[0])["waiting_for"] for side in (first, second)} == {f"{name}:{key}"}
    shop.gates.open(holder)
    shop.wait_for_effects(*jobs)
    # A waiter that has been woken is no longer in line, so the next one can overtake it if its process is slow.
    assert [effect for effect in shop.list_effects(key) if effect in jobs] in (jobs, [holder, *reversed(waiters)])
    assert [shop.gates.list_starts(job_id) for job_id in waiters] == [[second.release.tree]] * 2


@pytest.mark.redis
def test_unique_jobs_wait_and_merge_across_versions(scene):
    shop, first, second, key = scene
    holder, merged, survivor = (key + each for each in ("holder", "merged", "survivor"))
    hold(shop, first, "unique", key, holder)
    first.send("unique", key, merged)
    shop.assert_waits(merged, "unique:")
    # Only the jobs of one queue are merged. Put this one where it would be if both workers consumed the same queue.
    run_sql(shop.database, "UPDATE core.inbox SET queue = %s WHERE job_id = %s", second.queue, merged)
    second.send("unique", key, survivor)
    shop.assert_waits(survivor, "unique:")
    until(lambda: [side.client.status(merged)["merged_into"] for side in (first, second)] == [survivor] * 2, 120)
    shop.gates.open(holder)
    shop.wait_for_effects(survivor)
    assert shop.list_effects(key) == [holder, survivor]
    assert shop.gates.list_starts(survivor) == [second.release.tree]


@pytest.mark.redis
def test_override_by_one_version_is_obeyed_by_the_other(scene):
    shop, first, second, key = scene
    jobs = [f"{key}{number}" for number in range(3)]
    first.client.command(f"limits set builds {key} --concurrency 2 --reason upgraded")
    hold(shop, first, "slot", key, jobs[0])
    hold(shop, second, "slot", key, jobs[1])
    second.send("slot", key, jobs[2])
    shop.assert_waits(jobs[2], f"limit:builds:{key}")
    shop.gates.open(jobs[0])
    shop.wait_for_effects(jobs[0], jobs[2])


@pytest.mark.redis
@pytest.mark.parametrize(
    ("cause", "task", "lift"),
    [("rate", "rate", "set mail {} --rate 100/s --reason upgraded"), ("throttled", "slot", "reset builds {}")],
    ids=["spent rate", "hold"],
)
def test_jobs_wait_for_the_other_versions_rate(scene, cause, task, lift):
    shop, first, second, key = scene
    first.send(cause, key, f"{key}cause")
    until(lambda: first.client.status(f"{key}cause").get("attempts"), 120, "the first job has run")
    second.send(task, key, f"{key}waiter")
    shop.assert_waits(f"{key}waiter", "rate:")
    first.client.command(f"limits {lift.format(key)}")
    shop.wait_for_effects(f"{key}waiter")


@pytest.mark.redis
def test_one_version_watches_and_cancels_the_others_jobs(scene):
    shop, first, second, key = scene
    kept, cancelled = f"{key}kept", f"{key}cancelled"
    for job_id in (kept, cancelled):
        hold(shop, first, "export", key, job_id)
    until(lambda: second.client.status(cancelled)["progress"] == [1, 2, "orders"], 120, "the progress")
    assert second.client.status(cancelled)["state"] == "running"
    assert second.client.cancel(cancelled) == "cancelled"
    shop.gates.open(kept, cancelled)
    until(lambda: second.client.status(cancelled)["dead_letter_id"], 120, "the dead letter")
    until(lambda: second.client.status(kept)["result"] == {"file": key}, 120, "the result")
    assert [side.client.status(cancelled)["state"] for side in (first, second)] == ["cancelled"] * 2
    assert shop.list_effects(key) == [kept]


@pytest.mark.parametrize("direction", ["upgrade", "rollback"])
def test_worker_takes_over_from_a_killed_one(direction, last, empty_database, redis_url, tmp_path):
    """The schema is migrated while the first worker holds a lock, a slot and a unique key, each with a waiter."""
    before, after = (last, this()) if direction == "upgrade" else (this(), last)
    names = {"lock": "lock:account:a", "slot": "limit:builds:a", "unique": "unique:"}
    holders, waiters = ([f"{task}-{role}" for task in names] for role in ("holder", "waiter"))
    migrations.upgrade(empty_database, revision=LAST.revision)
    run_sql(empty_database, TABLES)
    with Shop(empty_database, redis_url, tmp_path) as shop:
        side = Side(before, "shop", shop.start_client(before))
        worker = shop.start_worker(before)
        for task, holder in zip(names, holders, strict=True):
            hold(shop, side, f"{task}_in_steps", "a", holder)
        migrations.upgrade(empty_database)
        shop.start_worker(after, "shop,after")
        for (task, name), waiter in zip(names.items(), waiters, strict=True):
            shop.client.send(f"{task}_in_steps", "a", waiter, "after")
            shop.assert_waits(waiter, name)
        worker.kill_all()
        # A slot may outlast its run's lease by a moment. That must not hold up the job, but it does on 0.5.0.
        shift = "+ interval '1 hour'" if direction == "upgrade" else "- interval '5 s'"
        run_sql(empty_database, f"UPDATE core.holders SET expires_at = expires_at {shift} WHERE name ~ '^limit:'")
        shop.gates.open(*holders)
        shop.wait_for_effects("lock-holder", "slot-holder", *waiters)
        left = "SELECT FROM core.inbox UNION ALL SELECT FROM core.holders UNION ALL SELECT FROM core.dead_letters"
        until(lambda: not run_sql(empty_database, left), 120, "every job has ended")
        # The interrupted unique job may have been merged into its waiter.
        effects = [name for name in shop.list_effects() if name != "unique-holder"]
    steps = {name for job_id in (*holders, *waiters) for name in (f"{job_id} begun", job_id)}
    assert sorted(effects) == sorted(steps - {"unique-holder"})
