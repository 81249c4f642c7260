"""A server that becomes read-only, and keeps its connections open."""

import json
from contextlib import closing

from harness.ops.metrics import port
from harness.transport.pump import Pump
from harness.worker.reporting.counters import WorkerCounts
from tests.rigs.proxy import Proxy
from tests.rigs.servers import run_sql
from tests.rigs.workers import until
from tests.transport.site import Site


def make_read_only(server):
    run_sql(server.url, "ALTER SYSTEM SET default_transaction_read_only = on")
    run_sql(server.url, "SELECT pg_reload_conf()")
    until(lambda: run_sql(server.url, "SHOW transaction_read_only") == [("on",)], 60)


def test_remote_control_follows_a_switchover(own_postgres, own_database, database, tmp_path):
    name = database.rpartition("/")[2]
    run_sql(own_postgres.url, f'ALTER DATABASE "{own_database.rpartition("/")[2]}" RENAME TO "{name}"')
    with closing(Proxy(database)) as proxy, closing(Site(database, tmp_path, proxy.url)) as site:
        proxy.aim(own_postgres.url)
        site.start(harness_run_lease=6.0)
        until(lambda: site.app.control.ping(timeout=5, limit=1), 60)
        proxy.aim(database)
        make_read_only(own_postgres)
        site.wait(site.send("early"))
        until(lambda: site.app.control.ping(timeout=5, limit=1), 60)


def test_read_only_database_does_not_fail_the_liveness_probe(own_postgres, own_database, tmp_path, monkeypatch):
    monkeypatch.setattr(port, "STUCK", -60.0)  # every feed counts as stalled

    def probe():
        statuses = []
        [body] = probes.answer({"PATH_INFO": "/live"}, lambda status, _: statuses.append(status))
        return statuses[0], "feed" in json.loads(body)

    with closing(Site(own_database, tmp_path)) as site, site.app.connection() as connection:
        probes = port.Port(site.harness, WorkerCounts("tests"), describe_outage=lambda: None)
        with connection.Consumer([site.app.amqp.queues["jobs"]]):
            assert probe() == ("503 Service Unavailable", True)
            make_read_only(own_postgres)
            until(lambda: "read-only" in Pump.of_worker(site.harness).describe_stall(-60), 60)
            until(lambda: probe() == ("200 OK", False), 60)
