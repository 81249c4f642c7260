"""The harness connects and migrates wherever the application's own connection works."""

import json
import socket
import threading
from contextlib import closing

import pytest

from harness.core.errors import TablesUnusable
from harness.schema.migrations import current_revision, upgrade
from harness.schema.revisions import newest_revision
from tests.db.setups.deployment import Shop, change_url, count, create_accounts, on_each_layer
from tests.rigs.servers import run_sql
from tests.rigs.silent_proxy import SilentProxy
from tests.rigs.workers import until


def run_a_job_and_a_failure(shop, database):
    create_accounts(database)
    shop.send("credit.delay(7); credit.delay(8)")
    with shop.worker():
        until(lambda: count(database, "accounts WHERE points = 1") and count(database, "core.dead_letters"))


def test_async_creator_is_named_and_the_remedy_works(database, tmp_path):
    setup = f"import asyncpg; engine_args['async_creator'] = lambda: asyncpg.connect({database!r})"

    error = Shop("asyncpg", "postgresql://", tmp_path, setup, PGHOST=str(tmp_path)).run("migrate", code=1).stderr

    assert "cannot use the engine's async_creator" in error
    assert "Give create_async_engine() a full URL" in error
    run_a_job_and_a_failure(Shop("asyncpg", database, tmp_path, setup), database)


def test_async_password_function_is_named_and_the_remedy_works(database, tmp_path):
    setup = "def get(known=url.password): return known\nconnect_args['password'] = get\nurl = url.set(password='wrong')"

    assert "synchronous function" in Shop("asyncpg", database, tmp_path, f"async {setup}").run("inbox", code=1).stderr
    Shop("asyncpg", database, tmp_path, setup).run("migrate")


@on_each_layer
def test_check_gives_the_grants_for_the_role_that_a_listener_sets(layer, create_role, database, tmp_path):
    role = create_role()
    shop = Shop(layer, database, tmp_path, SHOP_LISTENER_ROLE=role)

    before = json.dumps(json.loads(shop.run("check --accept fsync --json", code=1).stdout))
    run_sql(database, shop.run(f"migrate --grants {role}").stdout)

    assert f"Jobs run as the role '{role}', which lacks these privileges: USAGE on schema core" in before
    assert f"migrate --grants {role}" in before
    shop.run("check --accept fsync")
    run_a_job_and_a_failure(shop, database)


@on_each_layer
def test_role_in_connect_args_applies_if_the_login_lacks_privileges(layer, create_role, empty_database, tmp_path):
    role = create_role()
    login = create_role(f"NOINHERIT IN ROLE {role}")
    run_sql(empty_database, f"CREATE SCHEMA core AUTHORIZATION {role}")
    arguments = {"server_settings": {"role": role}} if layer == "asyncpg" else {"options": f"-c role={role}"}
    shop = Shop(
        layer, change_url(empty_database, username=login, password=login), tmp_path, f"connect_args = {arguments}"
    )

    shop.run("migrate")

    run_a_job_and_a_failure(shop, empty_database)


def test_role_in_server_settings_leaves_a_sufficient_login_alone(create_role, empty_database, tmp_path):
    role = create_role()
    run_sql(empty_database, f"CREATE SCHEMA core AUTHORIZATION {role}")

    Shop("asyncpg", empty_database, tmp_path, f"connect_args['server_settings'] = {{'role': '{role}'}}").run("migrate")

    assert count(empty_database, f"pg_tables WHERE tableowner = '{role}'") == 0


class ResumingProxy(SilentProxy):
    """Answers only once a client has given up."""

    def __init__(self, url):
        self._is_awake = threading.Event()
        super().__init__(url)

    def _serve(self, client):
        if self._is_awake.is_set():
            super()._serve(client)
            return
        self._is_awake.set()
        with client:
            while client.recv(1024):
                pass


@on_each_layer
def test_migrate_waits_for_a_suspended_server(layer, database, tmp_path):
    with closing(ResumingProxy(database)) as proxy:
        assert "in case it is resuming" in Shop(layer, proxy.url, tmp_path).run("migrate").stderr


@pytest.mark.parametrize(
    ("layer", "setup"),
    [
        ("sessions", "url = url.update_query_string('connect_timeout=2')"),
        ("sessions", "os.environ['PGCONNECT_TIMEOUT'] = '2'"),
        ("asyncpg", "connect_args['timeout'] = 1.5"),
        ("django", "connect_args['connect_timeout'] = 2"),
    ],
)
def test_migrate_keeps_the_users_timeout(layer, setup, database, tmp_path):
    with closing(ResumingProxy(database)) as proxy:
        assert "timeout expired" in Shop(layer, proxy.url, tmp_path, setup).run("migrate", code=1).stderr


def test_migrate_does_not_wait_after_a_refusal(database, tmp_path):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        error = (
            Shop("sessions", change_url(database, port=closed.getsockname()[1]), tmp_path).run("migrate", code=1).stderr
        )

    assert "refused" in error
    assert "resuming" not in error


@on_each_layer
def test_first_migrate_names_every_clashing_table_and_the_remedy_works(layer, empty_database, tmp_path):
    run_sql(empty_database, "CREATE SCHEMA core; CREATE TABLE core.alerts (); CREATE VIEW core.pauses AS SELECT")

    error = Shop(layer, empty_database, tmp_path).run("migrate", code=1).stderr
    Shop(layer, empty_database, tmp_path, "keywords['schema'] = 'jobs'").run("migrate")

    assert "core.alerts, core.pauses" in error
    assert "harness_schema" in error
    assert count(empty_database, "pg_class WHERE relnamespace = 'core'::regnamespace") == 2


@pytest.mark.parametrize(
    ("name", "definition"),
    [
        ("alerts", "TYPE core.alerts AS ENUM ()"),
        ("once_fences_age_idx", "TABLE core.once_fences_age_idx ()"),
        ("once_fences_pkey", "SEQUENCE core.once_fences_pkey"),
        ("enqueue", "FUNCTION core.enqueue() RETURNS int RETURN 1"),
        ("trigram_keys", "FUNCTION core.trigram_keys(id bigint, content text) RETURNS bigint[] RETURN ARRAY[id]"),
    ],
)
def test_first_migrate_changes_nothing_if_any_name_clashes(name, definition, empty_database):
    run_sql(empty_database, f"CREATE SCHEMA core; CREATE {definition}")
    before = count(empty_database, "pg_depend")

    with pytest.raises(TablesUnusable, match=name):
        upgrade(empty_database)

    assert count(empty_database, "pg_depend") == before


def test_schema_may_hold_the_applications_other_objects(empty_database):
    run_sql(
        empty_database,
        "CREATE SCHEMA core; CREATE TABLE core.orders (); CREATE FUNCTION core.total() RETURNS int RETURN 1",
    )

    upgrade(empty_database)

    assert current_revision(empty_database) == newest_revision()


@on_each_layer
def test_newline_in_the_apps_own_url_is_named(layer, postgres_url, tmp_path):
    error = Shop(layer, f"{postgres_url}\n", tmp_path).run("migrate --check", code=1).stderr

    assert "The connection's dbname begins or ends with whitespace" in error


def test_check_asks_no_grants_for_the_role_of_non_atomic_jobs(create_role, database, tmp_path):
    shop = Shop("django", database, tmp_path, "atomic = False", SHOP_LISTENER_ROLE=create_role())

    shop.run("check --accept fsync")
    run_a_job_and_a_failure(shop, database)
