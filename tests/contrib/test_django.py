"""`harness.contrib.django` in the example project. Each test starts its own Django process."""

import json
import os
import subprocess
import sys
from contextlib import closing

import pytest
from celery import Celery
from sqlalchemy import make_url

from harness.testing import Worker
from tests.rigs import forked
from tests.rigs.advice import find_advice
from tests.rigs.servers import run_sql
from tests.rigs.workers import ROOT, State

EXAMPLE = ROOT / "examples/django_shop"
PROJECT = ROOT / "tests/contrib/project"


def environment(database, variant="", broker="memory://"):
    url = make_url(database)
    return {
        "PGHOST": url.host,
        "PGPORT": str(url.port),
        "PGUSER": url.username,
        "PGPASSWORD": url.password or "",
        "PGDATABASE": url.database,
        "CELERY_BROKER_URL": broker,
        "HARNESS_DATABASE_URL": "",
        "DJANGO_SETTINGS_MODULE": "tests.contrib.project.settings",
        "PYTHONPATH": os.pathsep.join([str(EXAMPLE), str(ROOT), os.environ.get("PYTHONPATH", "")]),
        "VARIANT": variant,
    }


def python(env, *arguments):
    """Run a program in a new interpreter, whose imports come in the project's own order."""
    options = {"env": os.environ | env, "cwd": EXAMPLE, "capture_output": True, "text": True, "timeout": 280}
    return check_output(subprocess.run([sys.executable, *arguments], **options))


def manage(env, *arguments):
    """Run a management command in a forked process, which skips most imports."""
    return check_output(forked.celery(["manage.py", *arguments], os.environ | env, EXAMPLE, timeout=280))


def check_output(done):
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


@pytest.fixture
def real_database(empty_database):
    """A database that must still be empty after the test."""
    yield empty_database
    with closing(State(empty_database)) as state:
        assert state.sql("SELECT relname FROM pg_stat_user_tables WHERE relname <> 'ledger'") == []


@pytest.mark.slow
def test_example_passes_djangos_test_runner(real_database):
    assert "Ran 4 tests" in python(environment(real_database), "manage.py", "test", "--settings=shop.settings")


@pytest.mark.slow
@pytest.mark.parametrize("variant", ["bound", "psycopg2"])
def test_pytest_django(real_database, redis_url, variant):
    env = environment(real_database, variant, redis_url) | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    options = [
        "-q",
        "--tb=short",
        "--noconftest",
        "-p",
        "pytest_django.plugin",
        "-p",
        "pytest_job_harness",
        "-p",
        "pytest_timeout",
        "-p",
        "no:cacheprovider",
    ]
    if variant == "psycopg2":
        env["HARNESS_DATABASE_URL"] = real_database
    python(env, "-m", "pytest", *options, "-c", os.devnull, "-o", "harness_app=shop", PROJECT / "cases.py")


@pytest.mark.slow
@pytest.mark.parametrize(("naming", "prefix"), [("default", "test_"), ("custom", "scratch_")])
def test_database_url_is_redirected_to_the_test_database(real_database, naming, prefix):
    env = environment(real_database) | {"HARNESS_DATABASE_URL": real_database, "DJANGO_SETTINGS_MODULE": ""}
    before, during = python(env, PROJECT / "standalone.py", naming).splitlines()
    assert "no PostgreSQL test database" in before
    assert during == prefix + env["PGDATABASE"]


@pytest.mark.slow
def test_manage_commands(empty_database):
    env = environment(empty_database, "router")
    report = python(env, "manage.py", "check", "--deploy", "--tag=harness", "--database=default")
    assert "(harness.W003) The harness's tables are missing" in report
    assert "written elsewhere: sessions.Session." in report
    python(env, "manage.py", "migrate")
    assert "Harness tables" not in manage(env, "migrate", "--database=replica")
    arguments = ["--args", '["buyer@example.com", 1]', "--job-id", "one", "--json", "--settings=shop.settings"]
    output = manage(env, "harness", "enqueue", "shop.tasks.credit_points", *arguments)
    assert json.loads(output)["job_id"] == "one"
    postponed = ["harness", "inbox", "postpone", "one", "--for=1h"]
    script = f"from django.core.management import call_command as c; c(*{postponed}); c('harness', 'job', 'one')"
    for arguments in (["shell", "-c", script], ["harness", "job", "one"]):
        assert " python manage.py harness inbox now one" in manage(env, *arguments)


@pytest.mark.slow
@pytest.mark.parametrize("more", [{"APP_ROLE": "not_created_yet"}, {"ADMIN_HOST": "localhost"}], ids=["role", "host"])
def test_migrate_through_another_alias_of_the_database_creates_the_tables(empty_database, more):
    env = environment(empty_database, "owner") | more
    script = """if True:
        from harness.contrib.django.tables import migrate_tables
        migrate_tables("other")
        migrate_tables("admin")
    """
    skipped, applied = manage(env, "shell", "-v0", "-c", script).splitlines()
    assert skipped.endswith("'other' is not known to be their database. Run manage.py migrate --database default.")
    assert ("--grants not_created_yet" in applied) == ("APP_ROLE" in more)
    with closing(State(empty_database)) as state:
        assert state.sql("SELECT count(*) FROM core.inbox") == [(0,)]


@pytest.mark.parametrize(
    "variant",
    [
        pytest.param("psycopg2 persistent router", marks=pytest.mark.slow),
        "pool",
        pytest.param("pgbouncer", marks=pytest.mark.pgbouncer),
    ],
)
def test_worker_applies_each_job_once(request, database, redis_url, tmp_path, variant):
    url = request.getfixturevalue("pgbouncer").url if variant == "pgbouncer" else database
    env = environment(url, f"{variant} results", redis_url)
    manage(env, "migrate")
    worker = Worker("shop", tmp_path, broker_url=redis_url, database_url=database, service="shop", environment=env)
    with closing(State(database)) as state, Celery(broker=redis_url, set_as_current=False) as client, worker:
        state.sql("INSERT INTO shop_account (email, points) VALUES ('buyer@example.com', 0)")
        faults = [
            worker.fail("before_commit", "kill_process", job_id="killed"),
            worker.fail("before_commit", "lose_database", job_id="disconnected"),
        ]
        for job_id in ("killed", "disconnected") * 2:
            client.send_task("shop.tasks.credit_points", ["buyer@example.com", 10], task_id=job_id)
        client.send_task("flaky", ["buyer@example.com"], task_id="flaky")
        results = "SELECT task_id, result FROM django_celery_results_taskresult WHERE status = 'SUCCESS'"
        worker.until(lambda: len(state.sql(results)) == 7 and not state.sql("SELECT FROM core.inbox"), 90)
        assert [fault.fired for fault in faults] == [1, 1]
        assert state.sql("SELECT points FROM shop_account") == [(21,)]
        assert ("flaky", '"sent"') in state.sql(results)
        worker.until(lambda: worker.text().count("You earned") >= 3, 60)
        assert worker.text().count("You earned") == 3
        assert find_advice(worker.text()) == []
        assert state.letters() == []


@pytest.mark.slow
def test_migrate_gives_a_once_database_only_its_table(servers, empty_database):
    ledger = servers.databases().make_empty()
    env = environment(empty_database, "owner ledger") | {"LEDGER": make_url(ledger).database}
    script = """if True:
        from django.core.management import call_command
        for alias in "ledger", "admin":
            call_command("migrate", "contenttypes", database=alias)
        call_command("harness", "migrate", "--check")
    """
    output = manage(env, "shell", "-v0", "-c", script)
    assert "Harness tables: the table of once() is up to date." in output
    assert "core.once_fences of django:admin: up to date" in output  # it leads to the harness's own database
    assert run_sql(ledger, "SELECT tablename FROM pg_tables WHERE schemaname = 'core'") == [("once_fences",)]
    servers.databases().drop(ledger)


@pytest.mark.slow
def test_djangos_tests_get_an_empty_table_in_a_once_database(servers, real_database):
    ledger = servers.databases().make_empty()
    env = environment(real_database, "ledger") | {"LEDGER": make_url(ledger).database}
    assert "Ran 2 tests" in manage(env, "test", "tests.contrib.project.ledger_cases")
    assert run_sql(ledger, "SELECT to_regnamespace('core')") == [(None,)]
    servers.databases().drop(ledger)


@pytest.mark.slow
def test_mounted_console_acts_as_the_sites_user_until_that_user_is_deactivated(place):
    env = environment(place.url)
    manage(env, "migrate")
    letter = place.dead("one", "shop.tasks.credit_points", "shop")
    python(env, "-m", "tests.contrib.project.console_site")
    assert ("replayed", "kim", None) in place.audit(letter)
