"""A bulk replay of tracked tasks counts their outcomes, not their publication."""

import pytest

from harness.ops.letters.bulk import confirm
from harness.ops.letters.bulk_queries import BulkQueries, BulkRequest
from tests.features.tracking.shop import Shop
from tests.rigs.workers import until


@pytest.fixture
def shop(redis_url, database, tmp_path):
    with Shop(redis_url, database, tmp_path) as made:
        made.start()
        yield made


def replay(shop, place, count, **options):
    """Replay every dead letter once there are `count`, and return a function that reads the operation."""
    until(lambda: len(shop.state.letters()) == count, 60)
    letters = [(row.id, 0) for row in sorted(shop.state.letters(), key=lambda row: row.id)]
    wanted = BulkRequest("replay", **options)
    act_id = confirm(place.database, place.store, "shop", "kim", wanted, letters, seen=count)

    def read():
        with place.database.begin() as session:
            return place.store.get(BulkQueries).find(session, "shop", act_id=act_id)[0]

    return read


@pytest.mark.slow
def test_failure_limit_lets_no_more_failures_through(shop, place):
    for number in range(12):
        shop.send(f"mail-{number}", "raise")
    read = replay(shop, place, 12, stop_after=5)
    until(lambda: read().settled_at, 60)
    assert (read().state, read().succeeded, read().failed_again, read().waiting) == ("stopped", 0, 5, 7)


def test_replay_counts_as_succeeded_only_when_the_task_has(shop, place):
    shop.send("quick", "raise_once")
    shop.send("slow", "raise_once", "wait", "raise")
    read = replay(shop, place, 2)
    until(lambda: read().succeeded and shop.running() == {"slow"} and not shop.state.letter("slow"), 60)
    assert (read().succeeded, read().replayed) == (1, 1)
    shop.release("slow")
    until(lambda: read().settled_at, 60)
    assert (read().succeeded, read().failed_again) == (1, 1)
    assert "quick: replay succeeded" in shop.command("job", "quick").stdout


def test_replay_that_no_worker_reports_is_unconfirmed(shop, place):
    shop.send("ignored", "raise_once", "ignore")
    read = replay(shop, place, 1)
    until(lambda: shop.calls("ignored") == 2 and not shop.state.letter("ignored"), 60)
    place.run("UPDATE core.dead_letters SET resolved_at = resolved_at - interval '2 hours'")
    until(lambda: read().settled_at, 60)
    assert (read().succeeded, read().unconfirmed) == (0, 1)
