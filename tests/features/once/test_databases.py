"""`migrate`, `check`, `prune`, `erase` and replays cover `once_databases`."""

import os
import re
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from uuid import uuid4

import pytest
from celery import Celery
from sqlalchemy import NullPool, create_engine, make_url, text
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.ext.horizontal_shard import ShardedSession
from sqlalchemy.orm import Session, sessionmaker

from harness import Harness
from harness.core.errors import ConfigError, Refused, TablesUnusable, UsageError
from harness.db.errors import DatabaseUnavailable
from harness.dev.postgres import find_binaries
from harness.features.once.queries import OnceFences
from harness.ops.letters.edit import edit
from harness.store.fence import Key
from tests.ops.cli.conftest import Shell
from tests.rigs.dead_letters import SERVICE, arrival
from tests.rigs.personal_data import fail
from tests.rigs.servers import run_sql
from tests.rigs.waiting_jobs import add_to_outbox
from tests.rigs.workers import ROOT, until
from tests.transaction.sqlalchemy.routing import route_to

DOWN = "postgresql://shop:secret@127.0.0.1:1/down"
FENCE = "INSERT INTO core.once_fences VALUES (%s, %s, %s, 'step:a', 1, now() - %s * interval '1 day')"
TABLES = "SELECT tablename FROM pg_tables WHERE schemaname = 'core'"


@pytest.fixture
def open_shell(place):
    with ExitStack() as cleanup:
        yield lambda once_databases: cleanup.enter_context(closing(Shell(place.url, once_databases=once_databases)))


@pytest.fixture
def shard(open_shell, empty_database):
    open_shell([empty_database]).harness.migrate()
    return empty_database


@pytest.fixture
def restricted(empty_database):
    """The name of a role that has no privileges, and the shard's URL for it."""
    role = f"role_{uuid4().hex}"
    run_sql(empty_database, f"CREATE ROLE {role}")
    yield role, make_url(empty_database).update_query_dict({"options": f"-c role={role}"})
    run_sql(empty_database, f"DROP OWNED BY {role}; DROP ROLE {role}")


def add_fence(url, job_id, days=30, service=SERVICE):
    run_sql(url, FENCE, service, job_id, f"{service}/pay", days)


def list_fences(url):
    return {job_id for (job_id,) in run_sql(url, "SELECT job_id FROM core.once_fences")}


def connect(url, create=create_engine, driver="psycopg"):
    return create(make_url(url).set(drivername=f"postgresql+{driver}"), poolclass=NullPool)


def find(shell, name):
    findings = shell.json("check", code=None)["findings"]
    return [(each["verdict"], each["what"]) for each in findings if each["name"] == name]


FORMS = {
    "url": lambda url: [url],
    "bare url": make_url,
    "async url": lambda url: [make_url(url).set(drivername="postgresql+asyncpg")],
    "engine": lambda url: [connect(url)],
    "async engine": lambda url: [connect(url, create_async_engine, "asyncpg")],
    "function": lambda url: lambda: (each for each in [url] * 4),
}


@pytest.mark.parametrize("form", FORMS)
def test_migrate_creates_only_the_table_of_once(open_shell, place, empty_database, form):
    shell = open_shell(FORMS[form](empty_database))
    assert {each["status"] for each in shell.json("migrate", "--check", code=1)["once_databases"]} == {"missing"}
    assert shell("migrate").stdout.count(": created") == 1
    assert ": created" not in shell("migrate").stdout
    shell("migrate", "--check")
    assert run_sql(empty_database, TABLES) == [("once_fences",)]
    columns = """SELECT column_name, data_type, is_nullable, column_default FROM information_schema.columns
        WHERE table_name = 'once_fences' ORDER BY ordinal_position"""
    assert run_sql(empty_database, columns) == run_sql(place.url, columns)
    indexes = "SELECT indexdef FROM pg_indexes WHERE tablename = 'once_fences' ORDER BY indexname"
    assert run_sql(empty_database, indexes) == run_sql(place.url, indexes)


@pytest.mark.parametrize(
    "value", ["mysql://shop:secret@db/shop", ["ledger"], [7], {"a": DOWN}, [create_engine("sqlite://")], ["django:"]]
)
def test_invalid_setting_is_rejected_without_its_password(value):
    with pytest.raises(ConfigError, match=r"harness_once_databases: .*must be") as raised:
        _ = Shell(DOWN, once_databases=value).harness.settings
    assert "secret" not in str(raised.value)


@pytest.mark.parametrize("function", [lambda: 1 / 0, lambda: None, lambda: ["ledger"]])
def test_faulty_function_is_reported_by_each_command(open_shell, function):
    shell = open_shell(function)
    assert "did not return databases" in shell("migrate", code=1).stderr
    assert shell.json("prune", code=4)["failed"] == 1
    assert [verdict for verdict, _ in find(shell, "once-databases")] == ["broken"]


def test_database_that_is_down_fails_the_command_but_not_the_others(open_shell, empty_database):
    shell = open_shell([DOWN, empty_database])
    result = shell("migrate", code=1)
    assert "shop:***@127.0.0.1:1/down" in result.stderr
    assert run_sql(empty_database, TABLES) == [("once_fences",)]
    with pytest.raises(TablesUnusable, match="/down"):
        shell.harness.migrate()
    [(verdict, what)] = find(shell, "once-databases")
    assert (verdict, "/down" in what, "secret" in what + result.output) == ("broken", True, False)


def test_silent_database_does_not_delay_the_pruning_of_others(open_shell, shard):
    add_fence(shard, "ended")
    with ThreadPoolExecutor() as threads, socket.create_server(("127.0.0.1", 0)) as silent:
        silent.settimeout(120)
        shell = open_shell([f"postgresql://127.0.0.1:{silent.getsockname()[1]}/a?connect_timeout=600", shard])
        pruning = threads.submit(shell.json, "prune", code=4)
        with silent.accept()[0]:
            until(lambda: not list_fences(shard), 120)
            assert not pruning.done()
    assert (pruning.result()["fences"], pruning.result()["failed"]) == (1, 1)


def test_restricted_role_works_with_the_printed_statements(open_shell, empty_database, restricted):
    role, url = restricted
    shell = open_shell([url])
    assert "migrate --once-databases --sql" in shell("migrate", code=1).stderr
    run_sql(empty_database, shell("migrate", "--once-databases", "--sql").stdout)
    assert [verdict for verdict, _ in find(shell, "once-databases")] == ["broken"]
    run_sql(empty_database, shell("migrate", "--once-databases", "--grants", role).stdout)
    add_fence(empty_database, "ended")
    shell("migrate")
    assert (find(shell, "once-databases"), shell.json("prune")["fences"]) == ([("ok", "")], 1)
    shell("migrate", "--once-databases", code=2)


def test_check_applies_the_durability_checks_to_each_database(open_shell, shard):
    name = make_url(shard).database
    run_sql(shard, f'ALTER DATABASE "{name}" SET synchronous_commit = off')
    [(verdict, what)] = find(open_shell([shard]), "synchronous-commit")
    assert (verdict, f"/{name}: synchronous_commit is off" in what) == ("broken", True)


def test_check_warns_of_another_harness_but_not_of_its_own_database(open_shell, place, servers):
    other = servers.databases().make()
    assert find(open_shell([place.url]), "once-databases") == [("ok", "")]
    assert [verdict for verdict, _ in find(open_shell([other]), "once-databases")] == ["warning"]
    servers.databases().drop(other)


def test_pruning_asks_the_harness_database_about_each_task(open_shell, place, shard):
    kept = {"just done", "claimed", "running", "dead", "suffixed", "in inbox", "in outbox", "stepped at home"}
    for job_id in (*kept, "ended"):
        add_fence(shard, job_id)
    add_fence(shard, "recent", days=6)
    add_fence(shard, "other service", service="other")
    add_fence(place.url, "stepped at home", days=1)
    many = "SELECT %s, 'many ' || n, '', 'step:a', 1, '2020-01-01' FROM generate_series(1, 2500) n"
    run_sql(shard, f"INSERT INTO core.once_fences {many}", SERVICE)
    fail(place, "dead", None, "a")
    fail(place, "suffixed~1", None, "a")
    place.run("""
        DELETE FROM core.processed_jobs;
        INSERT INTO core.processed_jobs (job_id, consumer, state, processed_at)
        VALUES ('just done', 'billing/pay', 'done', now()), ('claimed', 'billing/pay', 'claimed', '2020-01-01');
        INSERT INTO core.tracked_runs (id, service, worker, task, job_id, queue, attempt, body, headers, properties,
            leased_until) VALUES ('1', 'billing', 'w', 'pay', 'running', 'q', 1, '', '', '', now())
    """)
    with place.database.begin() as session:
        place.store.inbox.add(session, arrival("in inbox"))
    add_to_outbox(place, "in outbox")
    shell = open_shell([shard])
    assert shell.json("prune")["fences"] == 2501
    assert list_fences(shard) == kept | {"recent", "other service"}
    place.run("DELETE FROM core.tracked_runs; DELETE FROM core.inbox")
    shell("prune")
    assert {"running", "in outbox"} <= list_fences(shard)  # their retention has only just begun


def test_pruning_restarts_the_retention_of_a_running_task_before_its_fences_are_old(open_shell, place, shard):
    place.run("""
        INSERT INTO core.tracked_runs (id, service, worker, task, job_id, queue, attempt, body, headers, properties,
            leased_until) VALUES ('1', 'billing', 'w', 'pay', 'running', 'q', 1, '', '', '', now())
    """)
    for url in (place.url, shard):
        add_fence(url, "running", days=6)
        add_fence(url, "ended", days=6)
    shell = open_shell([shard])
    assert shell.json("prune")["fences"] == 0
    place.run("DELETE FROM core.tracked_runs")
    for url in (place.url, shard):
        run_sql(url, "UPDATE core.once_fences SET created_at = created_at - interval '2 days'")
    shell("prune")
    assert list_fences(place.url) == list_fences(shard) == {"running"}


def test_nothing_is_pruned_while_the_harness_database_is_unavailable(open_shell, shard, monkeypatch):
    def lose_connection(*_):
        raise DatabaseUnavailable("lost")

    add_fence(shard, "ended")
    with closing(Shell(DOWN, once_databases=[shard])) as shell:
        shell("prune", code=1)
    monkeypatch.setattr(OnceFences, "_find_in_outbox", lose_connection)
    assert open_shell([shard]).json("prune", code=4)["failed"] == 1
    assert list_fences(shard) == {"ended"}


@pytest.mark.parametrize("subject", [("--job-id", "a"), ("--tenant", "acme")])
def test_erasure_reaches_a_database_that_was_down_when_it_is_repeated(open_shell, place, shard, subject):
    for job_id, tenant in ("a", "acme"), ("b", "globex"):
        fail(place, job_id, tenant, "value")
        add_fence(shard, job_id, days=0)
    command = ("erase", *subject, "--reason", "asked", "--unfinished", "--yes")
    [remains] = open_shell([DOWN]).json(*command, code=4)["remains"]
    assert "/down" in remains
    assert open_shell([shard]).json(*command)["remains"] == []
    assert list_fences(shard) == {"b"}


def test_erasure_keeps_the_fences_of_a_task_that_may_run_again(open_shell, shard):
    add_fence(shard, "plain", days=0)
    [remains] = open_shell([shard]).json("erase", "--job-id", "plain", "--reason", "asked", "--yes", code=4)["remains"]
    assert remains.startswith("The names in 1 once() fences in postgresql://")
    assert list_fences(shard) == {"plain"}


def test_edit_is_refused_while_its_fences_cannot_follow(open_shell, place, shard):
    letter = fail(place, "a", None, "value")
    add_fence(shard, "a")
    with pytest.raises(Refused, match=r"without its once\(\) fences.*/down"):
        edit(open_shell([shard, DOWN]).harness, letter, {"account": 7}, "ada", "typo")
    assert place.one("SELECT count(*) FROM core.inbox") == 0
    job_id = edit(open_shell([shard]).harness, letter, {"account": 7}, "ada", "typo")
    assert list_fences(shard) == {"a", job_id}


def test_job_of_another_service_needs_the_databases_only_if_it_has_run(open_shell, place, shard):
    def take_over(databases):
        with place.database.begin() as session:
            for rows in open_shell(databases).harness.store.job_rows:
                rows.follow(session, "web", Key("a", "web/pay"), arrival("a"))

    take_over([DOWN])
    place.run("INSERT INTO core.processed_jobs (job_id, consumer, state) VALUES ('a', 'web/pay', 'waiting')")
    add_fence(shard, "a", service="web")
    take_over([shard])
    assert run_sql(shard, "SELECT consumer FROM core.once_fences ORDER BY 1") == [("billing/pay",), ("web/pay",)]


def test_once_names_the_setting_in_an_unlisted_database(open_shell, empty_database):
    with connect(empty_database).begin() as connection, pytest.raises(TablesUnusable, match="harness_once_databases"):
        open_shell(None).harness.once(connection, "step", job_id="a")


def test_once_needs_the_shard_of_a_sharded_session(open_shell, shard):
    harness = open_shell([shard]).harness
    choosers = dict.fromkeys(("shard_chooser", "identity_chooser", "execute_chooser"), lambda *args, **kwargs: None)
    with ShardedSession(shards={"east": connect(shard)}, **choosers) as session, session.begin():
        with pytest.raises(UsageError, match="shard_id"):
            harness.once(session, "step", job_id="a")
        assert harness.once(session.connection(bind_arguments={"shard_id": "east"}), "step", job_id="a")
    assert list_fences(shard) == {"a"}


def test_guide_moves_the_fences_of_one_tenant(open_shell, place, shard):
    def is_new(url, tenant):
        with connect(url).begin() as connection:
            return harness.once(connection, f"{tenant}:invoice:1", job_id="a")

    harness = open_shell([shard]).harness
    assert [is_new(place.url, tenant) for tenant in ("acme", "globex")] == [True, True]
    [command] = re.findall(r"psql .*DO NOTHING.", (ROOT / "docs/howto/several-databases.md").read_text(), re.DOTALL)
    environment = {"OLD": place.url, "NEW": shard, "PATH": f"{find_binaries(None)}{os.pathsep}{os.defpath}"}
    for _ in range(2):
        subprocess.run(command, shell=True, env=environment, check=True, capture_output=True)
    assert [is_new(shard, tenant) for tenant in ("acme", "globex")] == [False, True]


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_once_guards_a_write_that_the_jobs_session_routes(place, shard, caplog, driver):
    def write(session):
        if harness.once(session, "note"):
            session.execute(text("INSERT INTO notes VALUES (1)"))

    def book(session: Session):
        write(session)

    async def book_async(session: AsyncSession):
        await session.run_sync(write)

    run_sql(shard, "CREATE TABLE notes (id int)")
    if driver == "asyncpg":
        home, tenant = (connect(url, create_async_engine, driver) for url in (place.url, shard))
        sessions = async_sessionmaker(home, sync_session_class=route_to(tenant.sync_engine))
    else:
        sessions = sessionmaker(connect(place.url), class_=route_to(connect(shard)))
    with closing(Harness(Celery(set_as_current=False), sessions=sessions, once_databases=[shard])) as harness:
        job = harness.job(name="book", shared=False)(book_async if driver == "asyncpg" else book)
        for _ in range(2):
            job.apply(task_id="a", throw=True)
            place.run("DELETE FROM core.processed_jobs")  # as if the job's own commit had failed
    assert (run_sql(shard, "SELECT id FROM notes"), "a retry would repeat" in caplog.text) == ([(1,)], False)
