"""At ten times the size, the periodic queries of alerts and metrics read at most twice as many buffers."""

from contextlib import closing

import pytest
from celery import Celery

from harness import Harness
from harness.observe.reports import report_forgotten
from harness.ops.alerts.alerter import evaluate
from harness.store.monitoring.shared_counts import MANY
from harness.worker.reporting.queues import measure_inbox
from tests.ops.metrics.scraping import scrape
from tests.rigs.dead_letters import SERVICE
from tests.rigs.waiting_jobs import add
from tests.schema.plans import explain_all, plans

pytestmark = pytest.mark.slow
SMALL = 2 * MANY


def connect(place, broker="memory://", queues=1):
    app = Celery(SERVICE, broker=broker, set_as_current=False)
    app.conf.task_routes = {f"task{number}": {"queue": f"q{number}"} for number in range(queues)}
    return closing(Harness(app, database_url=place.url, sentry=False))


def grow(place, table, size, queue="queue"):
    """Copy the table's first row until it has `size` rows."""
    names = "SELECT string_agg(column_name, ', ') FROM information_schema.columns WHERE table_schema = 'core'"
    columns = place.one(f"{names} AND table_name = '{table}' AND column_name NOT IN ('id', 'job_id', 'queue')")
    place.run(
        f"INSERT INTO core.{table} (job_id, queue, {columns}) SELECT 'copy-' || n, {queue}, {columns} "
        f"FROM (SELECT * FROM core.{table} ORDER BY id LIMIT 1) one, "
        f"generate_series((SELECT count(*) + 1 FROM core.{table}), {size}) n"
    )
    place.run(f"ANALYZE core.{table}")


def count_buffers(place, work, *options):
    with plans() as found, connect(place, *options) as harness:
        work(harness)
    assert found
    return sum(plan["Plan"]["Shared Hit Blocks"] + plan["Plan"]["Shared Read Blocks"] for plan in found)


def count_steady_buffers(place, work, *options):
    """Measure a process that finds the counts which another has shared."""
    place.run("DELETE FROM core.shared_counts")
    count_buffers(place, work, *options)
    place.run("UPDATE core.shared_counts SET expires_at = expires_at + interval '1 hour'")
    return count_buffers(place, work, *options)


def count_jobs(harness):
    return {each.labels["state"]: each.value for each in scrape(harness)["harness_inbox_jobs"] if each.value}


@pytest.fixture
def explained(place):
    explain_all(place.url)
    place.run(f'ALTER DATABASE "{place.url.rpartition("/")[2]}" SET auto_explain.log_buffers = on')
    return place


def test_alert_pass_and_scrape_do_not_read_scheduled_rows(explained):
    add(explained, "later")
    costs = []
    for size in (SMALL, 10 * SMALL):
        grow(explained, "inbox", size)
        explained.run("DELETE FROM core.shared_counts")
        costs.append((count_buffers(explained, evaluate), count_steady_buffers(explained, scrape)))
    assert all(large <= 2 * small for small, large in zip(*costs, strict=True)), costs
    add(explained, "now", delay=0)
    with connect(explained) as harness:
        assert count_jobs(harness) == {"waiting": 10 * SMALL, "due": 1}


@pytest.mark.parametrize("work", [evaluate, scrape])
def test_backlog_without_a_broker_is_counted_once_for_all_queues_and_processes(explained, work):
    add(explained, "now", delay=0, change="queue = 'q0', available_at = now() - interval '1 hour'")
    costs = []
    for size, queues in ((SMALL, 2), (10 * SMALL, 20)):
        grow(explained, "inbox", size, queue=f"'q' || mod(n, {queues})")
        costs.append(count_steady_buffers(explained, work, "harness://", queues))
    assert costs[1] <= 2 * costs[0], costs


def test_shared_depth_shows_a_new_queue_and_a_drained_backlog_at_once(place):
    add(place, "first", delay=0, change="queue = 'q0'")
    grow(place, "inbox", SMALL)
    with connect(place, "harness://") as harness:

        def measure():
            place.run("UPDATE core.shared_counts SET expires_at = now() + interval '1 hour'")
            return [each.depth for each in measure_inbox(harness, ["q0", "q1"]).values()]

        assert measure() == [SMALL, 0]
        add(place, "new", delay=0, change="queue = 'q1'")
        assert measure() == [SMALL, 1]
        place.run("DELETE FROM core.inbox WHERE job_id LIKE 'copy-%'")
        assert measure() == [1, 1]


def test_shared_count_is_repeated_when_it_expires(place):
    add(place, "later")
    grow(place, "inbox", SMALL)
    with connect(place) as harness:
        assert count_jobs(harness) == {"waiting": SMALL}
        add(place, "another")
        place.run("UPDATE core.shared_counts SET expires_at = now()")
        assert count_jobs(harness) == {"waiting": SMALL + 1}


def test_sweep_for_unreported_dead_letters_skips_the_reported_ones(explained):
    explained.dead("first")
    explained.run("UPDATE core.dead_letters SET alerted_at = now(), updated_at = now() - interval '1 hour'")
    costs = []
    for size in (300, 3000):
        grow(explained, "dead_letters", size)
        costs.append(count_buffers(explained, lambda it: report_forgotten(it.database, it.store, SERVICE, it.events)))
    assert costs[1] <= 2 * costs[0], costs
