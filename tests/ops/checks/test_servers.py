"""Faults of real servers: PostgreSQL, Redis protocol, RabbitMQ."""

from __future__ import annotations

import json
import select
import socket
import socketserver
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit, urlunsplit

import pytest
from kombu import Connection, Exchange, Queue
from redis import Redis
from sqlalchemy import NullPool, create_engine
from sqlalchemy.orm import Session

from harness.db.database import Database
from harness.ops.alerts.alerter import watch_alerts
from harness.ops.checks import server
from harness.ops.checks.facts import Facts
from harness.ops.checks.facts import RabbitMQ as Seen
from harness.ops.checks.finding import AtStartup
from harness.ops.checks.rabbitmq import _api
from harness.ops.checks.run import CHECKS, diagnose, run_check
from harness.schema import revisions
from harness.schema.migrations import downgrade
from harness.store.key_locks import HeldKey, Transaction
from harness.store.monitoring.activity import Activity
from tests.ops.checks.rig import CheckedApp, checked_app, named, start
from tests.rigs.dead_letters import Place
from tests.rigs.forked import celery
from tests.rigs.rabbitmq import RabbitMQ
from tests.rigs.redis_acl import RIGHTS
from tests.rigs.servers import Servers, run_sql
from tests.rigs.workers import ROOT, ForkedWorker, Worker, until


@pytest.fixture
def role(place: Place) -> Iterator[Callable[..., str]]:
    """A factory that creates a role with the given settings and returns its URL."""
    name = f"app_{urlsplit(place.url).path.rpartition('_')[2]}"

    def make(*clauses: str, rights: str = "SELECT, INSERT, UPDATE, DELETE") -> str:
        place.run(f"CREATE ROLE {name} LOGIN PASSWORD 'secret'")
        place.run(f"GRANT USAGE ON SCHEMA core TO {name}; GRANT {rights} ON ALL TABLES IN SCHEMA core TO {name}")
        for clause in clauses:
            place.run(f"ALTER ROLE {name} {clause}")
        return str(Database(place.url).url.set(username=name, password="secret").render_as_string(hide_password=False))

    yield make
    place.run(f"DROP OWNED BY {name}; DROP ROLE {name}")


def assert_named(
    url: str, name: str, verdict: str, fragment: str, caplog: pytest.LogCaptureFixture, **conf: Any
) -> None:
    """Assert that both the command and a starting worker report the finding."""
    with checked_app(url, "memory://", conf) as checked:
        report = checked.report()
        [found, *_] = [row for row in report["findings"] if row["name"] == name]
        assert (found["verdict"], fragment in found["what"]) == (verdict, True), found
        assert (report["code"] == 1) == (verdict == "broken")
        refused, lines = start(checked, caplog)
        refuses = verdict == "broken" and CHECKS[name].start is AtStartup.exits
        assert (f"{name}: " in refused) == refuses, refused
        assert bool(named(lines, name)) == (not refuses), lines


@pytest.mark.parametrize(
    ("name", "verdict", "clauses", "fragment"),
    [
        ("synchronous-commit", "broken", ["SET synchronous_commit = off"], "is off for the role 'app_"),
        ("read-only", "broken", ["SET default_transaction_read_only = on"], "is on for the role"),
        ("session-timeouts", "warning", ["SET statement_timeout = '20s'"], "statement_timeout is 20 s for the role"),
        (
            "connections",
            "warning",
            ["CONNECTION LIMIT 2"],
            "may open 7 connections, and PostgreSQL limits this role to 2",
        ),
    ],
)
def test_unsafe_role_setting_is_reported(
    name: str,
    verdict: str,
    clauses: list[str],
    fragment: str,
    role: Callable[..., str],
    caplog: pytest.LogCaptureFixture,
) -> None:
    assert_named(role(*clauses), name, verdict, fragment, caplog)


def test_receiver_needs_a_connection_too(role: Callable[..., str]) -> None:
    def source(harness: Any) -> None:
        @harness.job(name="take", shared=False)
        def take(session: Session, item: str = "") -> None: ...

        harness.source("orders", job=take, queue="orders")

    url = role("CONNECTION LIMIT 7")
    with checked_app(url, "memory://") as checked:
        found = checked.findings()["connections"]
        assert found["verdict"] == "warning"
        assert "A rolling deploy that runs old and new workers together may need 14" in found["what"]
    with checked_app(url, "memory://", jobs=source) as checked:
        assert "may open 8 connections" in checked.findings()["connections"]["what"]


@pytest.mark.parametrize(("limit", "verdict"), [(13, "warning"), (14, "ok")])
def test_connection_budget_leaves_room_for_a_rolling_deploy(role: Callable[..., str], limit: int, verdict: str) -> None:
    with checked_app(role(f"CONNECTION LIMIT {limit}"), "memory://") as checked:
        assert checked.findings()["connections"]["verdict"] == verdict


def test_connection_budget_covers_every_running_worker(place: Place, role: Callable[..., str]) -> None:
    with checked_app(role("CONNECTION LIMIT 50"), "memory://") as checked:
        place.run(f"""
            INSERT INTO core.workers (service, run, status)
            SELECT '{checked.harness.settings.service}', n, jsonb_build_object('name', n, 'concurrency', 4)
            FROM generate_series(1, 10) n""")
        found = checked.findings()["connections"]
    assert found["verdict"] == "warning"
    assert f"The 10 running workers may open {10 * (4 + 1) + 2 * 4} connections" in found["what"]


@pytest.mark.parametrize("status", ['"concurrency": 200', '"concurrency": 2, "max_concurrency": 200'])
def test_connection_budget_covers_one_large_or_autoscaled_worker(
    place: Place, role: Callable[..., str], status: str
) -> None:
    with checked_app(role("CONNECTION LIMIT 50"), "memory://") as checked:
        report = "INSERT INTO core.workers (service, run, status) VALUES (:service, '1', CAST(:status AS jsonb))"
        place.run(report, service=checked.harness.settings.service, status=f'{{"name": "one", {status}}}')
        assert "One worker may open 205 connections" in checked.findings()["connections"]["what"]


def test_connection_budget_uses_the_pool_of_the_running_worker(place: Place, role: Callable[..., str]) -> None:
    url = role("CONNECTION LIMIT 7")
    engine = create_engine(Database(url).url, pool_size=10, max_overflow=0)
    with checked_app(url, "memory://", {"worker_concurrency": 1, "harness_sessions": engine}) as checked:
        report = "INSERT INTO core.workers (service, run, status) VALUES (:service, '1', CAST(:status AS jsonb))"
        status = '{"name": "one", "concurrency": 500, "pool": "gevent"}'
        place.run(report, service=checked.harness.settings.service, status=status)
        assert f"One worker may open {10 + 4 + 5} connections" in checked.findings()["connections"]["what"]
    engine.dispose()


@pytest.mark.slow
@pytest.mark.redis
def test_connection_budget_of_a_gevent_worker_is_capped_by_djangos_pool(
    place: Place, role: Callable[..., str], redis_url: str, tmp_path: Path
) -> None:
    worker = Worker(redis_url, place.url, tmp_path / "log", concurrency=500, options=["-P", "gevent"])
    worker.app = "tests.ops.checks.django_pool_app"
    environment = worker.environment | {"HARNESS_DATABASE_URL": role("CONNECTION LIMIT 7")}
    try:
        worker.start()
        until(lambda: place.run("SELECT 1 FROM core.workers WHERE status ->> 'concurrency' = '500'"), 60, "its report")
    finally:
        worker.end()
    place.run("UPDATE core.workers SET seen_at = now() + interval '1 hour'")  # current however long the command takes
    done = celery(["-A", worker.app, "harness", "check", "--json"], environment, ROOT)
    [found] = [row for row in json.loads(done.stdout)["findings"] if row["name"] == "connections"]
    assert f"One worker may open {10 + 4 + 5} connections" in found["what"]


@pytest.mark.parametrize(
    ("pool", "engine_options", "options", "for_jobs"),
    [
        ("prefork", {}, {}, 10),
        ("prefork", {}, {"atomic": False, "unique": "one"}, 10),
        ("prefork", {}, {"unique": "one"}, 10),
        ("prefork", {}, {"status": True}, 20),
        ("prefork", {"poolclass": NullPool}, {}, 20),
        ("threads", {}, {}, 10 + 4),
        ("gevent", {"pool_size": 2, "max_overflow": 1}, {"atomic": False}, 3 + 4),
        ("gevent", {"poolclass": NullPool}, {"atomic": False}, 10 + 4),
    ],
)
def test_connection_budget_counts_a_second_connection_only_where_one_is_opened(
    role: Callable[..., str], pool: str, engine_options: dict[str, Any], options: dict[str, Any], for_jobs: int
) -> None:
    def add_job(harness: Any) -> None:
        @harness.job(name="sync", shared=False, **options)
        def sync() -> None: ...

    url = role("CONNECTION LIMIT 9")
    engine = create_engine(Database(url).url, **engine_options)
    conf = {"worker_pool": pool, "worker_concurrency": 10, "harness_sessions": engine}
    with checked_app(url, "memory://", conf, add_job) as checked:
        assert f"may open {for_jobs + 1 + 4} connections" in checked.findings()["connections"]["what"]
    engine.dispose()


def test_queue_that_the_running_workers_exclude_is_not_reported(database: str) -> None:
    conf = {"task_default_queue": "celery", "harness_external_queues": ["celery"]}
    with checked_app(database, "memory://", conf) as checked:
        assert checked.findings()["default-queue"]["what"] == "A worker without -Q consumes the queue 'celery'."
        status = {"name": "one", "run": "one", "concurrency": 1, "completed": 0, "retried": 0, "tasks": {}}
        with checked.harness.database.begin("activity") as session:
            Activity("core").report(session, "billing", status | {"queues": {"mail": None}})
        findings = checked.findings()
    assert findings["default-queue"]["verdict"] == findings["external-queues"]["verdict"] == "ok"


def test_missing_privilege_is_reported(role: Callable[..., str], caplog: pytest.LogCaptureFixture) -> None:
    assert_named(role(rights="SELECT"), "privileges", "broken", "INSERT on audit_log", caplog)


def test_role_without_alert_privileges_is_reported(
    place: Place, role: Callable[..., str], caplog: pytest.LogCaptureFixture
) -> None:
    url = role()
    place.run(f"REVOKE ALL ON core.alerts, core.alert_deliveries FROM {Database(url).url.username}")
    assert_named(url, "privileges", "warning", "lacks privileges on: alert_deliveries, alerts", caplog)
    with checked_app(url, "memory://") as checked:
        assert watch_alerts(checked.harness) == {"sent": 0, "failed": 0}


def test_role_without_schema_access_is_reported(
    place: Place, role: Callable[..., str], caplog: pytest.LogCaptureFixture
) -> None:
    url = role()
    place.run(f"REVOKE USAGE ON SCHEMA core FROM {Database(url).url.username}")
    assert_named(url, "privileges", "broken", "USAGE on schema core", caplog)


def test_unsafe_database_setting_is_reported(place: Place, caplog: pytest.LogCaptureFixture) -> None:
    name = Database(place.url).url.database
    place.run(f"ALTER DATABASE {name} SET synchronous_commit = off")
    assert_named(place.url, "synchronous-commit", "broken", f"is off for the database '{name}'", caplog)


def test_unlogged_table_is_reported(place: Place, caplog: pytest.LogCaptureFixture) -> None:
    place.run("ALTER TABLE core.processed_jobs SET UNLOGGED")
    assert_named(place.url, "unlogged", "broken", "processed_jobs", caplog)


def test_missing_tables_are_reported(empty_database: str, caplog: pytest.LogCaptureFixture) -> None:
    assert_named(empty_database, "schema", "broken", "has no harness tables", caplog)


def test_older_schema_is_reported(place: Place, caplog: pytest.LogCaptureFixture, monkeypatch) -> None:
    downgrade(place.url, revision=revisions.OLDEST)
    monkeypatch.setattr(revisions, "revisions", lambda: [revisions.OLDEST, "9001"])
    assert_named(place.url, "schema", "warning", f"at {revisions.OLDEST}, behind this release", caplog)


def test_newer_schema_is_reported(place: Place, caplog: pytest.LogCaptureFixture) -> None:
    place.run("UPDATE core.harness_version SET version_num = '9999'")
    assert_named(place.url, "schema", "warning", "at 9999", caplog)


def test_unsupported_schema_is_reported(place: Place, caplog: pytest.LogCaptureFixture) -> None:
    downgrade(place.url, revision="0028")
    assert_named(place.url, "schema", "broken", f"requires {revisions.OLDEST} or newer", caplog)
    with checked_app(place.url, "memory://") as checked:
        assert {checked.findings()[name]["verdict"] for name in ("beat-seen", "relay-seen")} == {"unknown"}


def test_fsync_off_is_reported_but_the_worker_starts(database: str, caplog: pytest.LogCaptureFixture) -> None:
    with checked_app(database, "memory://") as checked:
        assert checked.findings()["fsync"]["verdict"] == "accepted"
        [found] = [finding for finding in diagnose(checked.harness) if finding.name == "fsync"]
        assert (found.verdict, "fsync and full_page_writes are off" in found.what) == ("broken", True)
        refused, lines = start(checked, caplog)
        assert (refused, len(named(lines, "fsync"))) == ("", 1)


def test_unsafe_server_settings_are_reported(servers: Servers, caplog: pytest.LogCaptureFixture) -> None:
    own = servers.own_postgres(synchronous_commit="remote_write", max_connections="5", transaction_timeout="30s")
    try:
        from tests.rigs.servers import Databases

        url = Databases(own.url).make()
        run_sql(own.url, "ALTER SYSTEM SET synchronous_standby_names = 'other'")
        run_sql(own.url, "SELECT pg_reload_conf()")
        while run_sql(own.url, "SHOW synchronous_standby_names") != [("other",)]:
            time.sleep(0.05)
        assert_named(url, "synchronous-commit", "warning", "is remote_write (command line)", caplog)
        with checked_app(url, "memory://") as checked:
            found = checked.findings()
        assert "transaction_timeout is 30 s" in found["session-timeouts"]["what"]
        assert "limits this role to 2" in found["connections"]["what"]
    finally:
        servers.discard(own)


@pytest.mark.slow
def test_non_utf8_encoding_is_reported(servers: Servers, caplog: pytest.LogCaptureFixture) -> None:
    from harness.schema.migrations import upgrade
    from tests.rigs.servers import with_database

    root = servers.postgres_url()
    run_sql(root, "CREATE DATABASE latin TEMPLATE template0 ENCODING 'LATIN1' LOCALE 'C'")
    try:
        url = with_database(root, "latin")
        upgrade(url)
        assert_named(url, "encoding", "warning", "is LATIN1", caplog)
    finally:
        run_sql(root, "DROP DATABASE latin WITH (FORCE)")


def test_unavailable_database_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    assert_named("postgresql://me:secret@127.0.0.1:1/none", "database", "broken", "refused", caplog)


@pytest.mark.parametrize(("hours", "verdict", "fragment"), [(0.1, "warning", "s ahead"), (-7, "broken", "s behind")])
def test_clock_skew_is_reported(
    hours: float,
    verdict: str,
    fragment: str,
    database: str,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    real = server.read_server
    monkeypatch.setattr(
        server, "read_server", lambda *where, **how: real(*where, **how, clock=lambda: time.time() + hours * 3600)
    )
    assert_named(database, "clock", verdict, fragment, caplog)


def held(*seconds: float) -> dict[str, Any]:
    """Build ordering keys that an open transaction has blocked for the given times."""
    open_one = Transaction(7, None, "u", None, None, 40.0, None)
    return {"held_keys": tuple(HeldKey("k", "t", "a", datetime.now(UTC), one, 1, (open_one,)) for one in seconds)}


@pytest.mark.parametrize(
    ("name", "verdict", "fragment", "fault"),
    [
        ("postgresql-version", "broken", "PostgreSQL is 13.9", {"version": 130_009, "version_text": "13.9"}),
        ("read-only", "broken", "a standby", {"standby": True}),
        (
            "order-held",
            "warning",
            "2 ordering keys wait, up to 30 s, for an open transaction: pid 7, user u, open for 40 s.",
            held(30, 20),
        ),
        ("order-held", "warning", "The ordering key 'k' waits, up to 30 s", held(30, 5)),
        ("order-held", "ok", "", held(5)),
        ("order-restored", "broken", "1 job has a position", {"positions_ahead": 1}),
    ],
)
def test_simulated_server_state_is_reported(
    name: str, verdict: str, fragment: str, fault: dict[str, Any], sound_database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    real = server.read_server
    monkeypatch.setattr(server, "read_server", lambda *where, **how: replace(real(*where, **how), **fault))
    with checked_app(sound_database, "memory://") as checked:
        found = checked.findings()[name]
    assert (found["verdict"], fragment in found["what"]) == (verdict, True), found


class Pooler(socketserver.ThreadingTCPServer):
    """A proxy that reports its own backend PID, as poolers do, and forwards everything else."""

    daemon_threads = True

    def __init__(self, url: str) -> None:
        parts = urlsplit(url)
        self.target = (parts.hostname, parts.port)
        super().__init__(("127.0.0.1", 0), Pooled)
        login = parts.netloc.rpartition("@")[0]
        self.url = urlunsplit(parts._replace(netloc=f"{login}@127.0.0.1:{self.server_address[1]}"))


class Pooled(socketserver.BaseRequestHandler):
    KEY = b"K\x00\x00\x00\x0c"  # BackendKeyData: the backend's PID and secret key

    def handle(self) -> None:
        assert isinstance(self.server, Pooler)
        with socket.create_connection(self.server.target) as to:
            ends = {self.request: to, to: self.request}
            while True:
                for end in select.select(list(ends), [], [], 30)[0]:
                    if not (data := end.recv(65536)):
                        return
                    if end is to and (at := data.find(self.KEY)) >= 0:
                        data = data[: at + 5] + b"\x00\x00\x00\x01" + data[at + 9 :]
                    ends[end].sendall(data)


def test_pooler_is_detected(database: str) -> None:
    with checked_app(database, "memory://") as healthy:
        assert "pooler" not in healthy.findings()["connections"]["what"]
    with Pooler(database) as pooler:
        serving = threading.Thread(target=pooler.serve_forever)
        serving.start()
        with checked_app(pooler.url, "memory://") as healthy:
            found = healthy.findings()["connections"]
            assert (found["verdict"], "is behind a pooler" in found["what"]) == ("ok", True)
        pooler.shutdown()
        serving.join()


# -- Redis protocol ----------------------------------------------------------------------------------------


@pytest.fixture
def redis_app(own_redis: Any, sound_database: str) -> Iterator[tuple[Redis, CheckedApp]]:
    with Redis.from_url(own_redis.url) as client, checked_app(sound_database, own_redis.url) as checked:
        yield client, checked


def test_redis_eviction_and_persistence_are_checked(redis_app: tuple[Redis, CheckedApp]) -> None:
    client, checked = redis_app

    def check_now(name: str) -> tuple[str, str]:
        row = checked.findings()[name]
        return row["verdict"], row["what"]

    names = ("redis-eviction", "redis-persistence", "redis-append-only")
    assert [check_now(name) for name in names] == [("ok", "")] * 3
    assert check_now("redis-rights") == ("ok", "")
    assert checked.report()["code"] == 0

    client.config_set("maxmemory-policy", "allkeys-lru")
    assert check_now("redis-eviction") == ("ok", "maxmemory-policy is allkeys-lru; there is no maxmemory yet.")
    client.config_set("maxmemory", 100_000_000)
    assert check_now("redis-eviction") == ("broken", "maxmemory-policy is allkeys-lru; maxmemory is 100000000 bytes.")
    assert checked.report()["code"] == 1
    client.config_set("maxmemory-policy", "noeviction")

    client.config_set("appendfsync", "no")
    assert check_now("redis-append-only")[0] == "warning"
    client.config_set("appendonly", "no")
    assert check_now("redis-persistence")[0] == "broken"
    client.config_set("save", "60 1")
    assert (check_now("redis-persistence")[0], check_now("redis-append-only")[0]) == ("ok", "warning")

    client.execute_command("ACL", "SETUSER", "default", "-client|tracking")
    assert check_now("redis-rights")[0] == "ok"
    assert "tracking is unavailable" in check_now("redis-rights")[1]

    client.execute_command("ACL", "SETUSER", "default", "-config")
    assert check_now("redis-persistence") == ("unknown", check_now("redis-persistence")[1])
    assert "CONFIG failed" in check_now("redis-persistence")[1]
    assert check_now("redis-eviction")[0] == "ok"  # INFO has the same information
    client.execute_command("ACL", "SETUSER", "default", "-info")
    assert check_now("redis-eviction")[0] == "unknown"


def test_unconsumed_redis_list_is_reported(redis_url: str, sound_database: str) -> None:
    def check_now() -> list[str]:
        return [row["what"] for row in checked.report()["findings"] if row["name"] == "unread-lists"]

    for options in ({}, {"global_keyprefix": "shop:"}):
        with checked_app(sound_database, redis_url, {"broker_transport_options": options}) as checked:
            pay = checked.app.tasks["pay"]
            pay.delay(1)
            checked.app.send_task("of.another.service", queue="theirs")
            with checked.app.connection_for_write() as connection:
                connection.default_channel.client.execute_command("RPUSH", "no-messages", "x")
            assert check_now() == [""]
            for priority in (0, 0, 9):
                pay.apply_async((1,), queue="biling", priority=priority)
            assert check_now() == ["No worker reads the queue 'biling'. Messages in it: 3, the oldest for pay."]


def test_running_workers_queues_override_the_configuration(redis_url: str, sound_database: str, tmp_path: Path) -> None:
    """The worker consumes a different queue than the configured one."""
    worker = ForkedWorker(redis_url, sound_database, tmp_path / "worker.log", options=["-Q", "other"])
    try:
        worker.start()
        with checked_app(sound_database, redis_url) as checked:
            checked.app.tasks["pay"].delay(1)
            # The check falls back to the configuration if the worker takes more than a second to reply.
            until(lambda: "No worker reads the queue 'billing'" in checked.findings()["unread-lists"]["what"], 60)
    finally:
        worker.end()


@pytest.mark.parametrize(
    ("rules", "expected_text"),
    [
        ("", ""),
        ("-eval -evalsha", "'eval'"),
        ("-rpop", "'rpop'"),
        ("-hdel", "'hdel'"),
        ("-zadd", "'zadd'"),
        ("-publish", "'publish'"),
        ("resetkeys ~billing*", "it needs 'unacked', 'unacked_index'"),
        ("resetkeys ~unacked* ~_kombu.*", "it needs"),
    ],
)
def test_missing_redis_permission_is_reported(
    own_redis: Any, sound_database: str, rules: str, expected_text: str
) -> None:
    """A sufficient ACL passes, and an insufficient one names what is missing."""
    own_redis.client().execute_command("ACL", "SETUSER", "shop", "on", ">shop", *RIGHTS.split(), *rules.split())
    url = own_redis.url.replace(f":{own_redis.password}@", "shop:shop@")
    with checked_app(sound_database, url) as checked:
        found = checked.findings()["redis-rights"]
    assert found["verdict"] == ("broken" if expected_text else "ok"), found
    assert expected_text in found["what"]
    assert not own_redis.client().keys("*_try*")


def test_disabled_redis_heartbeats_are_reported(own_redis: Any, sound_database: str) -> None:
    def check_now(url: str, **options: Any) -> tuple[str, str]:
        both = {"visibility_timeout": 3600, **options}
        with checked_app(sound_database, url, {"broker_transport_options": both}) as checked:
            found = checked.findings()["redis-heartbeats"]
        return found["verdict"], found["what"]

    enough = "The visibility timeout is 3600 s; 360 s are enough for these jobs."
    assert check_now(own_redis.url) == ("ok", "")
    assert check_now(own_redis.url, heartbeat_timeout=0) == ("warning", f"heartbeat_timeout is 0. {enough}")
    rules = RIGHTS.replace("~unacked*", "~unacked ~unacked_index ~unacked_mutex").split()
    own_redis.client().execute_command("ACL", "SETUSER", "shop", "on", ">shop", *rules)
    verdict, what = check_now(own_redis.url.replace(f":{own_redis.password}@", "shop:shop@"))
    assert verdict == "warning"
    assert "ermission" in what
    assert enough in what
    assert not own_redis.client().exists("unacked_heartbeats")


def test_redis_with_a_short_visibility_timeout(redis_url: str, sound_database: str) -> None:
    options = {"broker_transport_options": {"visibility_timeout": 60}}
    with checked_app(sound_database, redis_url, options) as checked:
        found = checked.findings()
        assert found["broker"]["verdict"] == "ok"
        assert found["visibility-timeout"]["verdict"] == "warning"


# -- RabbitMQ ----------------------------------------------------------------------------------------------


def management(servers: Servers) -> tuple[RabbitMQ, str]:
    shared = servers.rabbitmq()
    return shared, f"http://127.0.0.1:{shared.http_port}"


def declare(url: str, **arguments: Any) -> None:
    with Connection(url) as connection:
        Queue("billing", Exchange("billing"), routing_key="billing", queue_arguments=arguments)(
            connection.default_channel
        ).declare()


def test_rabbitmq_quorum_queue_with_a_delivery_limit(rabbitmq_url: str, servers: Servers, sound_database: str) -> None:
    _, api = management(servers)
    declare(rabbitmq_url, **{"x-queue-type": "quorum", "x-delivery-limit": 3})
    with checked_app(sound_database, rabbitmq_url) as checked:
        found = checked.findings("--management", api)
        assert found["delivery-limit"]["verdict"] == "broken"
        assert "delivers a message 3 times (x-delivery-limit)" in found["delivery-limit"]["what"]
        assert found["queue-policies"]["verdict"] == "ok"
        assert checked.report("--management", api)["code"] == 1

    # Confirm the risk: RabbitMQ drops a message that is requeued too often.
    with Connection(rabbitmq_url) as connection:
        connection.Producer().publish("job", routing_key="billing", exchange="billing")
        channel = connection.default_channel
        seen = 0
        for _ in range(200):
            if (message := channel.basic_get("billing")) is not None:
                seen += 1
                channel.basic_reject(message.delivery_tag, requeue=True)
            elif seen > 3:
                break
            time.sleep(0.05)
        assert seen == 4
        assert channel.queue_declare("billing", passive=True).message_count == 0


def test_rabbitmq_policies_are_read(rabbitmq_url: str, servers: Servers, sound_database: str) -> None:
    broker, api = management(servers)
    vhost = urlsplit(rabbitmq_url).path.lstrip("/")
    with checked_app(sound_database, rabbitmq_url) as checked:
        assert "yet to declare" in checked.findings("--management", api)["queue-policies"]["what"]
        declare(rabbitmq_url, **{"x-consumer-timeout": 120_000})
        assert checked.report("--management", api)["code"] == 0

        definition = {"message-ttl": 60_000, "max-length": 5}
        broker.api("PUT", f"policies/{vhost}/short", {"pattern": ".*", "apply-to": "queues", "definition": definition})
        deadline = time.monotonic() + 30
        while "short" not in str(found := checked.findings("--management", api)):
            assert time.monotonic() < deadline
            time.sleep(0.2)
        assert found["queue-drops"]["verdict"] == "broken"
        assert "The queue 'billing' (policy 'short') has x-message-ttl = 60000, x-max-length = 5." in str(found)
        assert found["consumer-timeout"]["verdict"] == "warning"
        assert "pay (300 s)" in found["consumer-timeout"]["what"]


def test_unconsumed_rabbitmq_queue_is_reported(rabbitmq_url: str, servers: Servers, sound_database: str) -> None:
    _, api = management(servers)
    with checked_app(sound_database, rabbitmq_url) as checked:
        checked.app.tasks["pay"].apply_async((1,), queue="biling")
        deadline = time.monotonic() + 30  # the server counts every few seconds
        while (found := checked.findings("--management", api)["unread-queues"])["verdict"] == "ok":
            assert time.monotonic() < deadline
            time.sleep(0.5)
        assert found["what"] == "No consumer reads the queue 'biling'. Messages in it: 1."


def test_rabbitmq_consumer_timeout_is_assumed(rabbitmq_url: str, sound_database: str) -> None:
    with checked_app(sound_database, rabbitmq_url, {"task_time_limit": 7200}) as checked:
        found = checked.findings("--management", "http://127.0.0.1:1")
        assert found["consumer-timeout"]["verdict"] == "warning"
        assert "actual value cannot be read" in found["consumer-timeout"]["what"]
        assert found["queue-policies"]["verdict"] == "unknown"
        assert "no management API at http://127.0.0.1:1" in found["queue-policies"]["what"]
        # A wrong management port or separate API login must not make the broker appear unavailable.
        port = urlsplit(rabbitmq_url).port
        found = checked.findings("--management", f"http://ann:s3cret@127.0.0.1:{port}")
        assert found["broker"]["verdict"] == "ok"
        assert f"no management API at http://127.0.0.1:{port} (" in found["queue-policies"]["what"]


def test_management_api_defaults_to_the_brokers_host_and_login() -> None:
    with Connection("amqp://ann:s3cret@broker//", ssl=True) as connection:
        assert _api(connection, None) == ("https://broker:15671", "ann:s3cret")
    with Connection("amqp://ann:s3cret@broker//") as connection:
        assert _api(connection, None) == ("http://broker:15672", "ann:s3cret")
        assert _api(connection, "http://api:1/x/") == ("http://api:1/x", "ann:s3cret")
        assert _api(connection, "https://bob:p%40ss@api:1") == ("https://api:1", "bob:p@ss")
        with pytest.raises(ValueError, match="Invalid IPv6 URL"):
            _api(connection, "http://[")


def test_rabbitmq_4_default_delivery_limit_is_reported(sound_database: str) -> None:
    conf = {"task_queues": [Queue("billing", queue_arguments={"x-queue-type": "quorum"})]}
    with checked_app(sound_database, "amqp://127.0.0.1:1//", conf) as checked:
        for version, verdict in (((4, 1, 2), "broken"), ((3, 13, 7), "ok")):
            facts = Facts(checked.harness, checked.harness.settings, rabbitmq=Seen(version, {}))
            assert [f.verdict for f in run_check(CHECKS["delivery-limit"], facts)] == [verdict]


@pytest.mark.parametrize("concurrency", ["auto", " Auto", "3", "many"])
def test_no_check_fails_on_a_concurrency_that_celery_accepts(database: str, concurrency: str) -> None:
    engine = create_engine(Database(database).url)
    with checked_app(database, "memory://", {"worker_concurrency": concurrency, "harness_sessions": engine}) as checked:
        assert [name for name, found in checked.findings().items() if "itself failed" in found["what"]] == []
    engine.dispose()
