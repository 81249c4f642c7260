"""Upgrade and roll back an application on `harness://`, between the last release and the current code.

The rollout campaign adds a deploy before the migration, a downgrade and a rolling rollback.
"""

from collections import Counter
from itertools import count, permutations, product

import pytest

from harness.schema import migrations, revisions
from tests.compat.app.shop import TABLES
from tests.compat.leased import APPS, Site
from tests.compat.migration.releases import EVERY_REVISION, LAST, NEWEST, this
from tests.rigs.servers import run_sql
from tests.rigs.workers import until

#: Celery acknowledges these tasks before they start.
EARLY = ("plain", "tracked")
#: These run again if their worker is killed.
LATE = ("plain_late", "tracked_late", "job", "job_in_steps")
KINDS = (*EARLY, *LATE)
#: These have Celery's `retry()`.
BOUND = tuple(kind for kind in KINDS if kind != "job")
SENDS = ("send", "send_in_transaction", "send_by_topic")
DAY = 86_400
_rounds = count()


class BrokerlessShop(Site):
    """The site of `brokerless_shop`, on the last release's schema. `expected` lists the effects that are due."""

    def __init__(self, database, folder, *, lease):
        super().__init__(APPS / "brokerless_shop.py", database, "harness://", folder)
        self.environment["SHOP_LEASE"] = str(lease)
        self.expected = []
        migrations.upgrade(database, revision=LAST.revision)
        run_sql(database, TABLES)
        [name] = self.select("SELECT current_database()")
        run_sql(database, f'ALTER DATABASE "{name}" SET track_functions = pl')

    def send_each(self, client, name, queue, kinds=KINDS, *, method="send", extra=()):
        """Send one task of each kind, expect their effects, and return their IDs."""
        task_ids = [f"{name} {kind}" for kind in kinds]
        for kind, task_id in zip(kinds, task_ids, strict=True):
            getattr(client, method)(kind, task_id, queue, *extra)
        self.expected += task_ids
        return task_ids

    def send_chord(self, client, name, queues):
        """Send a chord with one task of each kind in each queue. Its body runs in the last one."""
        members = [(kind, f"{name} {queue} {kind}", queue) for queue in queues for kind in KINDS]
        client.send_chord(members, name, queues[-1])
        self.expected += [*(task_id for _, task_id, _ in members), f"{name} of {len(members)}"]

    def select(self, query):
        return {value for (value,) in run_sql(self.database, query)}

    def list_rows(self, condition="true"):
        """Return the task IDs of the inbox's rows. A plain task's row has an ID of its own."""
        return self.select(f"SELECT convert_from(headers, 'UTF8')::json ->> 'id' FROM core.inbox WHERE {condition}")

    def list_letters(self):
        """Return the reason of each open dead letter, by its task's ID."""
        return dict(run_sql(self.database, "SELECT job_id, reason FROM core.dead_letters WHERE resolved_at IS NULL"))

    def replay_letters(self, client):
        letters = self.select("SELECT id::text FROM core.dead_letters WHERE resolved_at IS NULL")
        client.command(f"dead-letters replay {' '.join(letters)}")

    def wait_until_settled(self, waiting=()):
        """Assert that each expected effect happens once, and that only the rows of `waiting` remain."""
        self.wait_for_effects(*self.expected)
        until(lambda: self.list_rows() == set(waiting), 180, "the rows are deleted")
        until(lambda: not self.list_letters(), 180, "no dead letter is open")
        assert Counter(self.list_effects()) == Counter(self.expected)


@pytest.mark.parametrize(
    ("direction", "revision"),
    [*product(["upgrade", "rollback"], [NEWEST, LAST.revision] if EVERY_REVISION else [NEWEST])],
)
def test_worker_finishes_what_a_killed_one_has_left(direction, revision, last, empty_database, tmp_path):
    """One version writes every kind of row. The schema moves to `revision`, and the other version takes over."""
    before, after = (last, this()) if direction == "upgrade" else (this(), last)
    with BrokerlessShop(empty_database, tmp_path, lease=15) as shop:
        if direction == "rollback":
            migrations.upgrade(empty_database)
        client = shop.start_client(before)
        worker = shop.start_worker(before, concurrency=len(KINDS))
        for method in SENDS:
            shop.send_each(client, method, "later", method=method)
        shop.send_each(client, "countdown", "later", extra=({}, {"countdown": 5}))
        tomorrow = [f"tomorrow {kind}" for kind in KINDS]
        for kind, task_id in zip(KINDS, tomorrow, strict=True):
            client.send(kind, task_id, "shop", {}, {"countdown": DAY})

        client.send("plain", "revoked", "later")
        shop.send_chord(client, "chord", ["shop", "later"])
        retried = shop.send_each(client, "retried", "shop", BOUND, extra=({"retry_in": "later"},))
        retried += shop.send_each(client, "retried", "shop", ["job"], extra=({"fails_once": True},))
        failed = shop.send_each(client, "failed", "shop", ["tracked"], extra=({"needs_fix": True},))
        shop.wait_for_effects(*(f"chord shop {kind}" for kind in KINDS))
        until(lambda: [*shop.list_letters()] == failed, 180, "the tracked task has failed")

        # A task that runs has a pool process, so all earlier tasks have ended once these fill the pool.
        shop.gates.close(*(f"running {kind}" for kind in KINDS))
        running = shop.send_each(client, "running", "shop")
        for task_id in running:
            assert shop.wait_for_start(task_id) == before.tree
        leased = shop.send_each(client, "leased", "shop")
        held = {*leased, *running[len(EARLY) :]}
        until(lambda: shop.list_rows("lease_token IS NOT NULL AND leased_until IS NOT NULL") == held, 180, "the leases")
        stored = "SELECT job_id FROM core.tracked_runs"
        until(lambda: shop.select(stored) == {"running tracked"}, 180, "the running task's copy is the only one")
        worker.kill_all()
        shop.gates.open(*running)
        shop.expected.remove("running plain")  # as on a broker, it runs at most once

        if direction == "upgrade":
            migrations.upgrade(empty_database, revision=revision)
        elif revision != NEWEST:
            migrations.downgrade(empty_database, revision=revision)
        run_sql(empty_database, "INSERT INTO fixed VALUES (1)")
        operator = shop.start_client(after)
        (operator if direction == "upgrade" else client).revoke("revoked")
        shop.start_worker(after, "shop,later")
        letters = {"failed tracked": "exhausted", "running tracked": "crashed"}
        until(lambda: shop.list_letters() == letters, 180, "the interrupted tracked task is a dead letter")
        shop.replay_letters(operator)
        run_sql(empty_database, "UPDATE core.inbox SET available_at = now() WHERE job_id = 'retried job'")
        shop.wait_until_settled(waiting=tomorrow)

    for task_id in (*retried, *failed, *running[1:]):
        assert shop.gates.list_starts(task_id) == [before.tree, after.tree], task_id
    for task_id in leased:
        assert shop.gates.list_starts(task_id) == [after.tree], task_id
    assert shop.gates.list_starts("running plain") == [before.tree]
    assert not any(map(shop.gates.list_starts, tomorrow))


def exchange_work(shop, clients, releases):
    """Have each version send, retry and replay tasks that the other one runs. Each consumes a queue of its name."""
    for sender, runner in permutations(releases):
        client = clients[sender]
        name = f"round {next(_rounds)}"
        until(lambda client=client: client.ping() == ["new,shop@test", "old,shop@test"], 180, "both workers answer")
        run_sql(shop.database, "DELETE FROM fixed")
        sent = [each for method in SENDS for each in shop.send_each(client, f"{name} {method}", runner, method=method)]
        sent += shop.send_each(client, f"{name} countdown", runner, extra=({}, {"countdown": 1}))
        retried = shop.send_each(client, f"{name} retried", sender, BOUND, extra=({"retry_in": runner},))
        shop.send_chord(client, f"{name} chord", [sender, runner])
        failed = shop.send_each(client, f"{name} failed", runner, ["tracked"], extra=({"needs_fix": True},))
        until(lambda failed=failed: [*shop.list_letters()] == failed, 180, "the tracked task has failed")
        run_sql(shop.database, "INSERT INTO fixed VALUES (1)")
        shop.replay_letters(client)
        shop.wait_until_settled()
        for task_id in sent:
            assert shop.gates.list_starts(task_id) == [releases[runner].tree], task_id
        for task_id in retried:
            assert shop.gates.list_starts(task_id) == [releases[sender].tree, releases[runner].tree], task_id


def uses_functions(shop, client):
    """Run a task, and return whether the transport's database functions have all been called by now."""
    shop.wait_for_effects(*shop.send_each(client, f"round {next(_rounds)}", "new", ["plain"]))
    called = shop.select("SELECT funcname FROM pg_stat_user_functions")
    return called >= {"search_lanes", "lease_rows", "delete_messages", "send_rows"}


@pytest.mark.parametrize("leaving", ["old", "new"] if EVERY_REVISION else ["old"])
def test_rolling_deploy(leaving, last, empty_database, tmp_path):
    """Both versions share a queue through every migration. Then one stops, and returns the rows that it holds.

    The worker that leaves starts first, so it has been elected for the periodic work.
    """
    releases = {"old": last, "new": this()}
    [staying] = releases.keys() - {leaving}
    known = revisions.revisions()
    with BrokerlessShop(empty_database, tmp_path, lease=120) as shop:
        clients = {name: shop.start_client(release) for name, release in releases.items()}
        workers = {name: shop.start_worker(releases[name], f"{name},shop", 1) for name in (leaving, staying)}
        exchange_work(shop, clients, releases)
        for revision in known[known.index(LAST.revision) + 1 :]:
            for name, client in clients.items():
                shop.send_each(client, f"before {revision} from {name}", "shop")
            migrations.upgrade(empty_database, revision=revision)
        until(lambda: uses_functions(shop, clients["new"]), 180, "the new processes notice the migration")
        shop.wait_until_settled()
        exchange_work(shop, clients, releases)

        # Each worker has one pool process, and holds three more rows.
        for name in releases:
            shop.gates.close(f"{name} plain_late")
            shop.wait_for_start(*shop.send_each(clients[name], name, name, ["plain_late"]))
        shared = []
        for name, client in clients.items():
            shared += shop.send_each(client, f"shared from {name}", "shop")
        holders = "SELECT lease_token FROM core.inbox WHERE queue = 'shop' AND lease_token IS NOT NULL"
        until(lambda: len(shop.select(holders)) == 2, 180, "both workers hold rows of the shared queue")
        workers[leaving].terminate()
        shop.gates.open(f"{staying} plain_late")
        shop.wait_for_effects(*shared)
        shop.gates.open(f"{leaving} plain_late")
        assert workers[leaving].wait(120) == 0
        shop.wait_until_settled()

    for task_id in shared:
        assert shop.gates.list_starts(task_id) == [releases[staying].tree], task_id
    for worker in workers.values():
        assert "does not exist" not in worker.log.read_text()
