"""At ten times the size, every periodic transaction reads at most twice as many buffers."""

import ast
import threading
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import closing, contextmanager, nullcontext
from pathlib import Path

import pytest
from celery import Celery

import harness as package
from harness import Harness
from harness.core import failpoints
from harness.ops.alerts import alerter
from harness.relay import lane_search
from harness.store.monitoring.shared_counts import MANY
from tests.project.periodic import names, stored
from tests.project.periodic.passes import PASSES, catch_up
from tests.rigs.dead_letters import SERVICE
from tests.schema.plans import explain_all, plans

SMALL = MANY + 200
#: Buffers for what varies at either size, such as the split of an index page. A scan of any table takes far more.
SLACK = 60


def find_names() -> Iterator[str]:
    for path in Path(package.__file__).parent.rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            match node:
                case ast.Call(
                    ast.Attribute(attr="begin" | "begin_directly" | "autocommit"), [ast.Constant(str(name)), *_]
                ):
                    yield name


@pytest.mark.unit
def test_every_transaction_is_classified_once():
    classified = f"{names.PERIODIC} {names.FOR_AN_ITEM} {names.ON_REQUEST}".split()
    assert sorted(classified) == sorted(set(find_names())), "Update names.py."


class Buffers(threading.local):
    """Adds the buffers of each plan to the transaction that the thread has open. One without a name counts as ""."""

    name = ""

    def __init__(self, totals: dict[str, Counter[str]]) -> None:
        self.totals = totals

    def follow(self, point: str, job_id: str) -> None:
        if point.startswith("before "):
            self.name = point.removeprefix("before ")
        elif point == f"{self.name} committed":
            self.name = ""

    def append(self, plan) -> None:
        statement = " ".join(plan["Query Text"].split())
        name = next((part for part in names.EXEMPT if part in statement), self.name)
        self.totals[name][statement] += plan["Plan"]["Shared Hit Blocks"] + plan["Plan"]["Shared Read Blocks"]


@contextmanager
def connect(url: str, broker: str) -> Iterator[Harness]:
    with Celery(SERVICE, broker=broker, set_as_current=False) as app:
        app.conf.task_default_queue = "payments"
        options = {"history": True, "keep_received": 7, "audit_messages_ttl": "30d", "once_databases": [url]}
        options["relay_batch"] = 10
        with closing(Harness(app, database_url=url, sentry=False, **options)) as harness:

            @harness.job(name="pay", remember=60 * 86_400, shared=False)
            def pay(account: int): ...

            @harness.job(name="refund", can_replay=lambda *_, **__: False, shared=False)
            def refund(account: int): ...

            yield harness


def measure(place, numbers: range, monkeypatch) -> dict[tuple[str, str], Counter[str]]:
    """Add rows, and return the buffers of each statement of the following passes, by broker and transaction."""
    stored.grow(place, numbers)
    for table in ("shared_counts", "presence", "workers"):  # their rows expire, so the load would affect the passes
        place.run(f"DELETE FROM core.{table}")
    for broker in PASSES:
        with connect(place.url, broker) as harness:
            catch_up(harness)
    place.database.execute_autocommit("VACUUM ANALYZE", {})
    place.run("UPDATE core.shared_counts SET expires_at = now() + interval '1 hour'")
    database = f'DATABASE "{place.url.rpartition("/")[2]}"'
    explain_all(place.url)
    place.run(f"ALTER {database} SET auto_explain.log_buffers = on")
    costs = {}
    for broker, passes in PASSES.items():
        buffers = Buffers(defaultdict(Counter))
        monkeypatch.setattr(failpoints, "watcher", buffers.follow)
        with plans(buffers), connect(place.url, broker) as harness:
            for run in passes:
                run(harness)
        costs |= {(broker, name): each for name, each in buffers.totals.items()}
    place.run(f"ALTER {database} RESET session_preload_libraries")
    return costs


@pytest.mark.slow
def test_periodic_transactions_do_not_grow_with_what_is_stored(place, monkeypatch):
    monkeypatch.setattr(alerter, "NEWEST_SEALS", 100)  # a window, which even the small log has to exceed
    monkeypatch.setattr("harness.db.database.ReplicationCheck", nullcontext)  # it would swallow the plans
    monkeypatch.setattr(lane_search, "COOLDOWN_PER_ENTRY", 0)  # so that every search is a full one, under any load
    stored.add_originals(place)
    small = measure(place, range(1, SMALL + 1), monkeypatch)
    large = measure(place, range(SMALL + 1, 10 * SMALL + 1), monkeypatch)
    periodic = set(names.PERIODIC.split())
    expected = periodic | names.EXEMPT.keys() | names.GROW_WITH_THEIR_WORK.keys()
    assert not expected - {name for _, name in small.keys() & large.keys()}, "No pass runs these."
    compared = periodic | {""}
    grown = [
        f"{name} on {broker}: {before.total()} to {cost.total()} buffers, most for {(cost - before).most_common(1)}"
        for (broker, name), cost in large.items()
        if name in compared and cost.total() > 2 * (before := small.get((broker, name), Counter())).total() + SLACK
    ]
    assert not grown, "\n".join(grown)
