"""Upgrade from the last release with partly set models in the broker, the inbox and the dead letters."""

from itertools import product

import pytest

from harness.schema import migrations
from tests.compat.migration.in_flight import FIELDS, VERSIONS, OrderShop
from tests.compat.migration.releases import this
from tests.rigs.servers import run_sql

TASKS = ("order", "invoice")
CASES = ("plain", "enqueued", "retried", "failed")
#: `note` is set to its default, which only the marks can tell from an unset field.
GIVEN = FIELDS | {"note": None}


@pytest.mark.parametrize("broker", ["redis", "harness://"])
def test_rolling_upgrade_keeps_every_job_and_its_unset_fields(last, broker, empty_database, redis_url, tmp_path):
    """Each version consumes a queue of its name. No worker consumes `later` until the old one has stopped."""
    releases = {"old": last, "new": this()}
    with OrderShop(empty_database, redis_url if broker == "redis" else broker, tmp_path) as shop:
        migrations.upgrade(empty_database)
        clients = {name: shop.start_client(release) for name, release in releases.items()}
        workers = {name: shop.start_worker(release, name, 1) for name, release in releases.items()}
        sent = {}
        for case, task, sender, queue in product(CASES, TASKS, VERSIONS, (*VERSIONS, "later")):
            name = f"{case} {task} from {sender} to {queue}"
            send = clients[sender].enqueue if case == "enqueued" else clients[sender].send
            sent[name] = send(task, GIVEN | {"name": name}, name, queue, {})

        def list_unfinished(names):
            states = {"retried": "waiting", "failed": "dead"}
            fences = shop.list_fences()
            return [name for name in names if fences.get(name) != states.get(name.split()[0], "done")]

        shop.wait_for(lambda: list_unfinished(name for name in sent if not name.endswith("later")), [])
        workers["old"].terminate()
        assert workers["old"].wait(120) == 0
        shop.start_worker(releases["new"], "old,later", 1)
        shop.wait_for(lambda: list_unfinished(sent), [])
        assert shop.list_letters() == {name: "permanent" for name in sent if name.startswith("failed")}

        run_sql(empty_database, "INSERT INTO fixed VALUES (1)")
        [(ids,)] = run_sql(empty_database, "SELECT string_agg(id::text, ' ') FROM core.dead_letters")
        clients["new"].command(f"dead-letters replay {ids}")
        shop.wait_for(shop.finish_retries, [])
        shop.wait_for(shop.list_fences, dict.fromkeys(sent, "done"))

        # The other version sends each job again. One process reads the queue, so the last job runs after these.
        for name, order in sent.items():
            resender = clients["new" if "from old" in name else "old"]
            resender.send(name.split()[1], GIVEN | {"name": name, "token": order["token"]}, name, "new", {})
        sent["last"] = clients["new"].send("order", GIVEN | {"name": "last"}, "last", "new", {})
        shop.wait_for_effects("last")

        assert shop.list_letters() == {}
        assert sorted(shop.list_effects()) == sorted(sent)
        assert dict(run_sql(empty_database, "SELECT job_id, data FROM effects")) == sent
        assert run_sql(empty_database, "SELECT DISTINCT given FROM effects") == [(sorted([*GIVEN, "name"]),)]


def test_resent_dictionary_matches_a_digest_without_its_moved_keys(last, empty_database, redis_url, tmp_path):
    releases = {"old": last, "new": this()}
    with OrderShop(empty_database, redis_url, tmp_path) as shop:
        migrations.upgrade(empty_database)
        clients = {name: shop.start_client(release) for name, release in releases.items()}
        for name, release in releases.items():
            shop.start_worker(release, name, 1)

        def send(name, sender, queue):
            clients[sender].send_dictionary("charge", FIELDS | {"name": name, "amount": 1}, queue)

        names = [f"from {sender} to {queue}" for sender, queue in product(VERSIONS, VERSIONS)]
        for name in names:
            send(name, *name.split()[1::2])
        shop.wait_for_effects(*names)
        for queue in VERSIONS:
            for name, sender in product(names, VERSIONS):
                send(name, sender, queue)
            send(f"last on {queue}", "new", queue)
        shop.wait_for_effects("last on old", "last on new")

        assert len(shop.list_effects()) == len(names) + 2
        assert shop.list_letters() == {}


def test_resent_dictionary_matches_a_digest_without_a_factorys_value(last, empty_database, redis_url, tmp_path):
    with OrderShop(empty_database, redis_url, tmp_path) as shop:
        migrations.upgrade(empty_database)
        old, new = shop.start_client(last), shop.start_client(this())
        shop.start_worker(this(), "new", 1)
        for client, name in ((old, "first"), (new, "first"), (new, "last")):
            client.send_dictionary("invoice", FIELDS | {"name": name}, "new")
        shop.wait_for_effects("last")
        assert (shop.list_effects(), shop.list_letters()) == (["first", "last"], {})
