"""On large tables, commands and the relay always use an index, and each index is needed."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from typing import Any

import pytest

from benchmarks.scale.filling import BIG, Rows, fill_fences, fill_jobs
from benchmarks.servers import Sql
from harness.worker.sidecars.relay import build_relay
from tests.ops.cli.conftest import Shell
from tests.rigs.dead_letters import Place
from tests.rigs.servers import Servers
from tests.schema.plans import explain_all, plans, read, without_index

pytestmark = pytest.mark.slow
ROWS = Rows(fences=40_000, waiting=20_000, dead_letters=20_000, expired=1000, keys=2000)
#: One of 200 services. It owns the dead letters and jobs named below.
SMALL = "service-3"
#: Every command that queries the database, except `audit seal` and `audit verify`, which read the whole log.
COMMANDS = """
dead-letters list
dead-letters list --status all --reason crashed
dead-letters list --task pay --older 5d
dead-letters list --newer 5d
dead-letters list --job-id dead-203
dead-letters list --fingerprint f203
dead-letters list --tenant tenant-1
dead-letters list --argument account=203
dead-letters list --before 10000
dead-letters causes
dead-letters show 204 --full
dead-letters replay 204
dead-letters discard 404 --note wrong
dead-letters replay --tenant tenant-1 --limit 3 --yes
prune
inbox
inbox --blocked
inbox now waits-203
inbox now --task pay
inbox postpone waits-403 --for 1h
inbox cancel waits-603 --note wrong
inbox received
reorder --yes
job dead-603
job waits-803
pause job:pay --reason wait
resume job:pay
schedule
alerts list
audit list
audit list --job-id dead-203
audit list --dead-letter 204
audit list --actor w1
audit list --action replayed
audit list --tenant tenant-1
audit show 405
audit export --after 39990
enqueue pay --kwargs '{"account": 7}'
metrics
console token list
"""
#: For each index: a command that needs it, and the most rows it may read in a service that owns half of the table.
USES = {
    "processed_jobs_prune_idx": ("prune", 3000),
    "inbox_sequence_idx": ("relay", 6000),
    "dead_letters_unresolved_idx": ("dead-letters list --newer 1d", 500),
    "dead_letters_prefix_idx": ("job dead-604", 10),
    "dead_letters_error_idx": ("dead-letters list --fingerprint f204", 100),
    "dead_letters_tenant_idx": ("dead-letters list --tenant tenant-1", 2000),
    "dead_letters_payload_idx": ("dead-letters list --argument account=204", 10),
    "dead_letters_undecoded_idx": ("dead-letters list --argument account=204", 10),
    "audit_log_letter_idx": ("dead-letters show 205", 10),
    "audit_log_job_idx": ("audit list --job-id dead-204", 10),
    "audit_log_acts_idx": ("audit list --action replayed", 100),
    "received_service_received_at_idx": ("inbox received", 100),
}


@pytest.fixture(scope="module")
def large(servers: Servers) -> Iterator[Place]:
    """A database with large tables that reports its query plans."""
    place = Place(servers.databases().make())
    sql = Sql(place.url)
    fill_jobs(sql, place, ROWS)
    fill_fences(sql, ROWS)
    sql.rows("SET session_replication_role = replica")  # without the trigger that copies each message
    sql.rows(
        "INSERT INTO core.audit_log (service, actor, action, letter_id, consumer, job_id, tenant)"
        " SELECT service, 'w1', 'dead_lettered', id, consumer, job_id, tenant"
        " FROM core.dead_letters, generate_series(1, 2) ORDER BY id"
    )
    sql.rows(
        "INSERT INTO core.received (service, source, consumer, task, job_id, received_at)"
        " SELECT service, 'shop', consumer, task, job_id, created_at FROM core.dead_letters ORDER BY id"
    )
    sql.rows("VACUUM ANALYZE")
    sql.close()
    explain_all(place.url)
    yield place
    place.database.dispose()
    servers.databases().drop(place.url)


def get_plans(place: Place, service: str, line: str) -> list[dict[str, Any]]:
    """Return the plans of a command or of one relay poll."""
    with plans() as found:
        shell = Shell(place.url, service=service, keep_received=30)
        try:
            if line == "relay":
                relay = build_relay(shell.harness)
                relay.step()
                relay.dispatcher.repair_order()
                relay.follow_pauses()
            else:
                shell(*shlex.split(line))
        finally:
            shell.close()
    assert found, line
    return found


def test_every_statement_uses_an_index(large: Place) -> None:
    sizes = get_sizes(large)
    assert sizes.keys() == {"processed_jobs", "inbox", "dead_letters", "audit_log", "received"}
    wrong = {
        line: without_index(get_plans(large, SMALL, line), sizes) for line in ["relay", *COMMANDS.split("\n")[1:-1]]
    }
    assert {line: found for line, found in wrong.items() if found} == {}


@pytest.mark.parametrize("index", USES)
def test_dropping_index_increases_rows_read(large: Place, index: str) -> None:
    line, most = USES[index]
    [(table, definition)] = large.run("SELECT tablename, indexdef FROM pg_indexes WHERE indexname = :name", name=index)
    assert read(get_plans(large, BIG, line), table) <= most
    large.run(f"DROP INDEX core.{index}")
    try:
        assert read(get_plans(large, BIG, line), table) > 2 * most
    finally:
        large.run(definition)


def get_sizes(place: Place) -> dict[str, int]:
    """Return the estimated row count of each large table."""
    return dict(
        tuple(row)
        for row in place.run(
            "SELECT relname, reltuples::int FROM pg_class"
            " WHERE relnamespace = 'core'::regnamespace AND relkind = 'r' AND reltuples > 10000"
        )
    )
