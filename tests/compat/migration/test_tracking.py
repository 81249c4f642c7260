"""Replace the workers of an application that only tracks its tasks, between the last release and the current code."""

from itertools import permutations

import pytest

from tests.compat.app.shop import TABLES
from tests.compat.leased import APPS, Site
from tests.compat.migration.releases import EVERY_REVISION, this
from tests.rigs.servers import run_sql
from tests.rigs.workers import until


@pytest.mark.parametrize("leaving", ["old", "new"] if EVERY_REVISION else ["old"])
@pytest.mark.parametrize("broker", ["redis", "harness://"])
def test_rolling_deploy_runs_and_records_each_task_once(broker, leaving, last, database, redis_url, tmp_path):
    """Each version consumes a queue of its name, and both consume `shop`. The one that leaves is elected first."""
    releases = {"old": last, "new": this()}
    [staying] = releases.keys() - {leaving}
    run_sql(database, TABLES)
    expected = []

    def send(sender, task_id, *rest):
        clients[sender].send(task_id, *rest)
        expected.append(task_id)

    def list_letters():
        return dict(run_sql(database, "SELECT job_id, id FROM core.dead_letters WHERE resolved_at IS NULL"))

    def list_completed(reader):
        return sorted(run["job_id"] for run in clients[reader].command("runs --outcome completed"))

    with Site(APPS / "tracking_shop.py", database, redis_url if broker == "redis" else broker, tmp_path) as shop:
        clients = {name: shop.start_client(release) for name, release in releases.items()}
        workers = {name: shop.start_worker(releases[name], f"{name},shop", 2) for name in (leaving, staying)}
        for sender, runner in permutations(releases):
            send(sender, f"sent-by-{sender}", runner)
            send(sender, f"retried-by-{sender}", sender, {"retry_in": runner})
        shop.wait_for_effects(*expected)
        for name in releases:
            send(name, f"failed-{name}", "shop", {"needs_fix": True})
        until(lambda: len(list_letters()) == 2, 120, "both failures are recorded")

        shop.gates.close("running")
        send(staying, "running", leaving)
        shop.wait_for_start("running")
        for number in range(4):
            send(leaving, f"countdown-{number}", "shop", {}, {"countdown": 8})
        workers[leaving].terminate()
        shop.gates.open("running")
        assert workers[leaving].wait(120) == 0

        run_sql(database, "INSERT INTO fixed VALUES (1)")
        assert list_letters().keys() == {"failed-old", "failed-new"}
        for name in releases:
            clients[name].command(f"dead-letters replay {list_letters()[f'failed-{name}']}")
        shop.wait_for_effects(*expected)
        until(lambda: list_completed("new") == sorted(expected), 120, "the history has every run")
        assert list_completed("old") == sorted(expected)
        for reader, name in permutations(releases):
            assert len(clients[reader].command(f"runs order=order-sent-by-{name}")) == 1
        assert sorted(shop.list_effects()) == sorted(expected)
        assert list_letters() == {}
        assert run_sql(database, "SELECT job_id FROM core.tracked_runs") == []

    for sender, runner in permutations(releases):
        assert shop.gates.list_starts(f"retried-by-{sender}") == [releases[sender].tree, releases[runner].tree]
