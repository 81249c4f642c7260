"""The output of `harness health`."""

from __future__ import annotations

from contextlib import closing

from harness.store.monitoring.heartbeats import RELAY
from tests.ops.alerts.activity import lose_worker, report, run, succeed
from tests.ops.alerts.alerting import open_alerts
from tests.ops.cli.conftest import Shell
from tests.rigs.dead_letters import SERVICE, Place


def test_health_reports_each_component(place: Place, empty_database: str) -> None:
    shell = Shell(place.url)
    try:
        assert "FAIL  relay: never seen" in shell("health", code=1).stdout
        with place.database.begin("test") as session:
            place.store.heartbeats.touch(session, SERVICE, RELAY, "here")
        found = shell.json("health")
        assert found["ok"]
        assert [part["name"] for part in found["parts"]] == ["database", "tables", "relay", "broker"]
        assert shell("health").stdout.startswith("ok    database: reachable\n")
    finally:
        shell.close()
    unavailable = Shell("postgresql://anna:secret@127.0.0.1:1/x")
    text = unavailable("health", code=1).stdout
    assert ("FAIL  database: " in text, "ok    broker" in text, "secret" in text) == (True, True, False)
    unavailable.close()
    empty = Shell(empty_database)
    assert "FAIL  tables: missing" in empty("health", code=1).stdout
    empty.close()


def test_hung_job_is_a_warning_that_fails_only_with_strict(place: Place) -> None:
    succeed(place, {"pay": 2})
    report(place, run(600))
    assert open_alerts(place) == {"hung:pay": 1}
    with closing(Shell(place.url)) as shell:
        with place.database.begin("test") as session:
            place.store.heartbeats.touch(session, SERVICE, RELAY, "here")
        assert "WARN  hung: pay: 1 hung job\n" in shell("health").stdout
        found = shell.json("health")
        assert (found["ok"], found["warnings"]) == (True, [{"name": "hung", "well": False, "text": "pay: 1 hung job"}])
        assert "FAIL" not in shell("health", "--strict", code=1).stdout

        report(place)
        assert open_alerts(place) == {}
        assert "WARN" not in shell("health", "--strict").stdout


def test_missing_worker_is_printed_above_the_relay_that_it_explains(place: Place) -> None:
    lose_worker(place, 700)
    open_alerts(place)
    with closing(Shell(place.url)) as shell:
        lines = shell("health", code=1).stdout.splitlines()
    assert [line.partition(":")[0] for line in lines if not line.startswith("ok")] == ["WARN  silent", "FAIL  relay"]


def test_read_only_database_fails_and_names_the_cause(place: Place) -> None:
    with place.database.begin("test") as session:
        place.store.heartbeats.touch(session, SERVICE, RELAY, "here")
    place.run(f'ALTER DATABASE "{place.one("SELECT current_database()")}" SET default_transaction_read_only = on')
    with closing(Shell(place.url)) as shell:
        assert "FAIL  database: read-only, because default_transaction_read_only" in shell("health", code=1).stdout
