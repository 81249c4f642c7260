"""HARNESS_DATABASE_URL lends its login to an app that has a connection of its own, and never redirects it."""

import re
import socket
from contextlib import closing

import click
import pytest
from sqlalchemy import make_url

from harness.ops.cli.database_variable import describe_effect
from harness.ops.cli.main import harness as commands
from tests.db.setups.deployment import Shop, change_url, count, create_accounts, on_each_layer
from tests.rigs.proxy import Proxy
from tests.rigs.servers import TEMPLATE, run_sql, with_database
from tests.rigs.workers import ROOT, until

ENQUEUE = "enqueue shop.credit --args [8] --job-id order-1 --tenant acme"
#: Sets the variable once the settings, which would reject its driver, have been read. `load_dotenv()` may do that.
SET_LATE = """
from celery.signals import import_modules
import_modules.connect(lambda **_: harness.settings and os.environ.update(HARNESS_DATABASE_URL={!r}), weak=False)
"""


def follow_recipe(shop, page, containing, owner_url, **names):
    """Run the harness's commands in a shell block of the manual. Printed SQL is applied as the owner."""
    blocks = re.findall(r"```sh\n(.*?)```", (ROOT / "docs/howto" / page).read_text(), re.DOTALL)
    [block] = [each for each in blocks if containing in each]
    for placeholder, name in names.items():
        block = block.replace(placeholder, name)
    for prefix, line in re.findall(r"^(.*)celery -A \w+ harness ([^|#\n]*)", block, re.MULTILINE):
        is_set = 'HARNESS_DATABASE_URL="$OWNER_URL"' in prefix or 'export HARNESS_DATABASE_URL="$OWNER_URL"' in block
        done = shop.run(line, variable=owner_url if is_set else "")
        if "--grants" in line or "--sql" in line:
            run_sql(owner_url, done.stdout)


@pytest.fixture
def copy(database, own_postgres):
    """A database of the same name on a server with the same system identifier."""
    name = make_url(database).database
    run_sql(own_postgres.url, f"CREATE DATABASE {name} TEMPLATE {TEMPLATE}")
    return with_database(own_postgres.url, name)


@on_each_layer
def test_recipes_for_two_roles_and_erasure_work(layer, create_role, empty_database, tmp_path):
    owner, worker = create_role(), create_role()
    run_sql(empty_database, f"ALTER DATABASE {make_url(empty_database).database} OWNER TO {owner}")
    create_accounts(empty_database)
    shop = Shop(layer, change_url(empty_database, username=worker, password=worker), tmp_path)
    owner_url = change_url(empty_database, username=owner, password=owner)

    follow_recipe(shop, "upgrades.md", "--grants ledger_worker", owner_url, ledger_worker=worker)
    shop.run(ENQUEUE)
    shop.run("enqueue shop.credit --args [9]")
    with shop.worker() as running:
        until(lambda: count(empty_database, "core.dead_letters") == 2)
        running.stop()
    shop.run("dead-letters discard 1 2 --note obsolete", variable=owner_url)
    assert "HARNESS_DATABASE_URL" in shop.run("erase --tenant acme --reason asked --yes", code=1).stderr
    follow_recipe(shop, "privacy.md", "erase --tenant", owner_url)
    [(entry,)] = run_sql(empty_database, "SELECT audit_id FROM core.audit_messages")
    shop.run(f"audit erase {entry} --reason asked", variable=owner_url)
    run_sql(empty_database, "ALTER TABLE core.dead_letters ALTER id RESTART")

    assert "advanced: dead_letters" in shop.run("reorder --yes", variable=owner_url).stdout
    assert count(empty_database, "core.audit_messages") == 0
    assert run_sql(empty_database, "SELECT DISTINCT tableowner FROM pg_tables WHERE schemaname = 'core'") == [(owner,)]


@on_each_layer
def test_recipe_for_a_second_database_works(layer, create_role, database, empty_database, tmp_path):
    role = create_role()
    second = change_url(empty_database, username=role, password=role) + "\n"
    shop = Shop(layer, database, tmp_path, f"keywords['once_databases'] = [{second!r}]")

    follow_recipe(shop, "several-databases.md", "--once-databases --sql", empty_database, billing_app=role)

    assert shop.run("migrate").stdout.count("up to date") == 2


@on_each_layer
def test_empty_copy_refuses_a_copy_in_the_variable_and_its_advice_works(layer, database, copy, tmp_path):
    name = make_url(database).database
    production, staging = Shop(layer, database, tmp_path), Shop(layer, copy, tmp_path)
    production.run(ENQUEUE)
    staging.run(ENQUEUE)

    error = production.run(f"empty-copy {name} --yes", variable=copy, code=1).stderr

    assert all(f"'{name}' at 127.0.0.1:{make_url(each).port}" in error for each in (database, copy))
    assert make_url(copy).password not in error
    assert (count(database, "core.inbox"), count(copy, "core.inbox")) == (1, 1)
    follow_recipe(staging, "no-broker.md", "empty-copy", "", shop_staging=name)
    assert (count(database, "core.inbox"), count(copy, "core.inbox")) == (1, 0)


def test_commands_refuse_or_warn_if_the_variable_names_another_database(database, empty_database, tmp_path):
    shop = Shop("sessions", database, tmp_path)
    for line in (ENQUEUE, "migrate", "prune", "replay-sweep"):
        assert shop.run(line, variable=empty_database).stderr.count("uses the app's database") == 1
    for line in (
        "cancel order-1 --note no",
        "inbox cancel order-1 --note no",
        "dead-letters discard 1 --note no",
        "dead-letters retry 1",
        "erase --job-id order-1 --reason no --unfinished --yes",
        "audit erase 1 --reason no",
        "migrate --down base --yes",
        "leave --yes",
    ):
        assert "unset HARNESS_DATABASE_URL" in shop.run(line, variable=empty_database, code=1).stderr
    for line in ("inbox", "migrate --check"):
        assert shop.run(line, variable=empty_database).stderr == ""

    assert count(database, "core.inbox") == 1
    assert count(empty_database, "pg_tables WHERE schemaname = 'core'") == 0


@pytest.mark.parametrize(
    ("driver", "query"),
    [
        ("postgresql+asyncpg", {}),
        ("postgres+asyncpg", {"ssl": "prefer", "prepared_statement_cache_size": "0"}),
        ("postgresql+psycopg", {"prepare_threshold": "0"}),
        ("postgresql+psycopg_async", {"application_name": "shop"}),
        ("postgresql+pg8000", {"timeout": "5"}),
    ],
)
def test_variable_with_any_driver_is_compared(driver, query, database, empty_database, tmp_path):
    other = change_url(empty_database, drivername=driver, query=query)
    Shop("sessions", database, tmp_path).run(ENQUEUE)

    refusal = Shop("sessions", database, tmp_path, SET_LATE.format(other)).run("inbox cancel order-1 --note no", code=1)

    assert "names another database" in refusal.stderr
    assert count(database, "core.inbox") == 1


def test_variable_of_asyncpg_lends_its_login_and_keeps_its_demand_for_tls(create_role, database, tmp_path):
    role = create_role()
    owner = change_url(database, drivername="postgresql+asyncpg")

    def erase(variable):
        shop = Shop("asyncpg", change_url(database, username=role, password=role), tmp_path, SET_LATE.format(variable))
        return shop.run("erase --tenant acme --reason asked --yes", code=None).stderr

    for option in ("ssl", "sslmode"):
        assert "SSL was required" in erase(f"{owner}?{option}=require")
    assert "Using the login in HARNESS_DATABASE_URL" in erase(owner)


def test_every_command_is_known_to_change_the_database_or_not():
    def list_unaffected(group, parent):
        for name, command in group.commands.items():
            context = click.Context(command, parent, name)
            context.params = dict.fromkeys(each.name for each in command.params)
            if isinstance(command, click.Group):
                yield from list_unaffected(command, context)
            elif describe_effect(context) is None:
                yield name

    assert set(list_unaffected(commands, click.Context(commands, info_name="harness"))) == {
        *("attachment", "causes", "check", "explain", "export", "health", "job", "list", "pause", "received"),
        *("runs", "schedule", "show", "status", "test", "trends", "verify"),
        *("dev", "metrics", "receive", "relay", "watch"),
    }


def test_app_that_may_migrate_keeps_its_own_login(create_role, empty_database, tmp_path):
    role = create_role()
    run_sql(empty_database, f"CREATE SCHEMA core AUTHORIZATION {role}")

    Shop("sessions", change_url(empty_database, username=role, password=role), tmp_path).run(
        "migrate", variable=empty_database
    )

    assert run_sql(empty_database, "SELECT DISTINCT tableowner FROM pg_tables WHERE schemaname = 'core'") == [(role,)]


def test_owner_may_reach_the_database_at_another_address(create_role, empty_database, tmp_path):
    role = create_role()
    shop = Shop("sessions", change_url(empty_database, username=role, password=role), tmp_path)

    with closing(Proxy(empty_database)) as proxy:
        assert "Using the login in HARNESS_DATABASE_URL" in shop.run("migrate", variable=proxy.url).stderr


def test_database_is_recognised_behind_a_pooler(database, pgbouncer, tmp_path):
    shop = Shop("sessions", pgbouncer.url, tmp_path)

    assert shop.run(f"empty-copy {pgbouncer.database} --yes", variable=database).stderr == ""


def test_database_is_recognised_under_two_addresses_of_a_pool_of_one(database, servers, tmp_path):
    pooler = servers.own_pgbouncer(database, size=1)
    shop = Shop("sessions", pooler.url, tmp_path)
    try:
        with closing(Proxy(pooler.url)) as alias:
            assert shop.run(f"empty-copy {pooler.database} --yes", variable=alias.url).stderr == ""
    finally:
        servers.discard(pooler)


def test_database_that_connect_args_choose_is_the_one_compared(database, empty_database, tmp_path):
    shop = Shop("sessions", empty_database, tmp_path, f"connect_args['dbname'] = {make_url(database).database!r}")

    assert "another database" in shop.run("migrate --down base --yes", variable=empty_database, code=1).stderr


def test_variable_that_leads_nowhere_stops_only_empty_copy(database, tmp_path):
    shop = Shop("sessions", database, tmp_path)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        nowhere = change_url(database, port=silent.getsockname()[1])
        warning = shop.run("migrate", variable=nowhere).stderr

    assert "connecting failed" in warning
    assert "resuming" not in warning
    assert (
        "Nothing was changed"
        in shop.run(f"empty-copy {make_url(database).database} --yes", variable=nowhere, code=1).stderr
    )


@pytest.mark.parametrize("query", ["port=abc", "cursor_factory=none"], ids=["no-engine", "no-connection"])
def test_unusable_variable_stops_only_empty_copy(query, database, tmp_path):
    shop = Shop("sessions", database, tmp_path)
    unusable = f"{with_database(database, 'postgres')}?{query}"

    warning = shop.run("migrate", variable=unusable).stderr
    error = shop.run(f"empty-copy {make_url(database).database} --yes", variable=unusable, code=1).stderr

    assert "uses the app's database" in warning
    assert "Nothing was changed" in error
    assert make_url(database).password not in warning + error


@on_each_layer
def test_failed_login_of_the_app_is_named(layer, database, tmp_path):
    shop = Shop(layer, change_url(database, password="wrong"), tmp_path)

    assert "the app's own login that failed" in shop.run("migrate", variable=database, code=1).stderr


@pytest.mark.parametrize(("layer", "ending"), [("url", "\n"), ("unbound", " \r\n")])
def test_variable_is_the_database_of_an_app_without_an_engine(layer, ending, database, empty_database, tmp_path):
    done = Shop(layer, empty_database, tmp_path).run("migrate", variable=database + ending)

    assert ("up to date" in done.stdout, done.stderr) == (True, "")


@on_each_layer
def test_dev_names_the_database_that_it_migrates(layer, database, tmp_path):
    shop = Shop(layer, with_database(database, "missing"), tmp_path)

    done = shop.run(f"dev --configured --data {tmp_path / 'data'}", variable=database, code=1)

    [line] = [each for each in done.stdout.splitlines() if "will be migrated" in each]
    assert "/missing" in line
    assert "HARNESS_DATABASE_URL" not in line
