"""The installed pytest plugin, run from a separate project."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from celery import Celery
from sqlalchemy import create_engine

from harness import Harness
from harness.core.errors import ConfigError
from harness.testing.servers import Servers
from tests.project.docs.pages import DOCS, NO_OTHER_PLUGINS, ROOT, blocks, save
from tests.rigs.servers import run_sql

SHOP = """\
from celery import Celery
from sqlalchemy import text
from sqlalchemy.orm import Session

from harness import Harness, Permanent

app = Celery("shop")
app.conf.task_default_queue = "shop"
harness = Harness(app)


@harness.job
def buy(session: Session, n: int) -> None:
    session.execute(text("INSERT INTO bought VALUES (:n)"), {"n": n})
    if n > 9:
        raise Permanent("too many")
"""
TESTS = """\
from shop import buy
from sqlalchemy import text

from harness.testing import Completed, Duplicate


def test_twice(harness_jobs, harness_session):
    assert harness_jobs.run(buy, job_id="fixed", n=1) == Completed()
    assert harness_jobs.run(buy, job_id="fixed", n=1) == Duplicate()
    assert harness_session.execute(text("SELECT n FROM bought")).scalars().all() == [1]


def test_again_nothing_was_left(harness_jobs):
    assert harness_jobs.run(buy, job_id="fixed", n=1) == Completed()


def test_that_fails(harness_worker):
    buy.apply_async((5,), task_id="real")
    harness_worker.wait("real", "done")
    buy.apply_async((10,), task_id="dead")
    harness_worker.wait("dead", "done")


def test_both(harness_jobs, harness_worker):
    raise AssertionError("not reached")
"""
HARMLESS = """\
import sys


def test_nothing_is_imported():
    assert not {"celery", "sqlalchemy", "psycopg2", "harness"} & set(sys.modules)


def test_which_app(harness_jobs):
    raise AssertionError("not reached")
"""
INI = """\
[pytest]
addopts = --strict-markers --strict-config -ra
filterwarnings = error
pythonpath = .
"""


def run(folder: Path, *arguments: str, **environment: str) -> str:
    kept = {
        name: value for name, value in os.environ.items() if not name.startswith(("PYTEST_", "HARNESS_", "CELERY_"))
    }
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", *NO_OTHER_PLUGINS, *arguments],
        cwd=folder,
        env=kept | environment,
        capture_output=True,
        text=True,
        timeout=240,
    )
    return done.stdout + done.stderr


def test_plugin_works_in_a_separate_project(tmp_path: Path, database: str, redis_url: str) -> None:
    run_sql(database, "CREATE TABLE bought (n int)")
    (tmp_path / "shop.py").write_text(SHOP)
    (tmp_path / "test_shop.py").write_text(TESTS)
    (tmp_path / "pytest.ini").write_text(f"{INI}harness_app = shop:app\n")
    out = run(tmp_path, "-n", "1", "--dist", "loadfile", HARNESS_DATABASE_URL=database, CELERY_BROKER_URL=redis_url)
    assert "1 failed, 2 passed, 1 error" in out, out
    assert "FAILED test_shop.py::test_that_fails" in out
    assert (
        "'dead' of shop/shop.buy: dead (permanent) after 1 attempt, last error harness.core.errors.Permanent: too many"
        in out
    )
    assert "harness worker's log, the last 100 lines" in out
    assert "a test cannot also use a real worker" in out
    assert run_sql(database, "SELECT n FROM bought") == [(5,)]
    assert run_sql(database, "SELECT job_id FROM core.processed_jobs ORDER BY 1") == [("dead",), ("real",)]


IN_TURN = """\
import sys

import pytest
from shop import buy
from sqlalchemy import event, text

seen = {"pids": set(), "listeners": set()}


@pytest.mark.parametrize("turn", [1, 2])
def test_turn(harness_jobs, harness_session, harness_connection, turn):
    seen["listeners"].clear()
    event.listen(harness_connection.engine, "before_cursor_execute", lambda *_: seen["listeners"].add(turn))
    assert harness_connection.info.setdefault("turn", turn) == turn
    locks = text("SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()")
    assert harness_session.scalar(locks) == 0
    harness_session.execute(text("SELECT pg_advisory_lock(1)"))
    harness_session.execute(text("PREPARE mine AS SELECT 1"))
    harness_jobs.run(buy, job_id="fixed", n=turn)
    assert harness_session.scalars(text("SELECT n FROM bought")).all() == [turn]
    seen["pids"].add(harness_session.scalar(text("SELECT pg_backend_pid()")))
    assert len(seen["pids"]) == 1
    assert seen["listeners"] <= {turn}
    assert not {"alembic", "harness.testing.worker"} & set(sys.modules)
"""


@pytest.mark.process
def test_tests_share_a_connection_but_not_its_state(tmp_path: Path, database: str) -> None:
    run_sql(database, "CREATE TABLE bought (n int)")
    (tmp_path / "shop.py").write_text(SHOP)
    (tmp_path / "test_shop.py").write_text(IN_TURN)
    (tmp_path / "pytest.ini").write_text(f"{INI}harness_app = shop:app\n")
    out = run(tmp_path, HARNESS_DATABASE_URL=database, PYTHONPATH=str(ROOT))
    assert "2 passed" in out, out


ON_CONNECT = """\
import pytest
from sqlalchemy import Engine, event, text


@event.listens_for(Engine, "{name}")
def set_up(connection, record):
    connection.cursor().execute("SET TIME ZONE 'Asia/Tokyo'")
    connection.commit()
    record.info["zone"] = "Asia/Tokyo"


@pytest.mark.parametrize("turn", [1, 2])
def test_turn(harness_connection, turn):
    assert harness_connection.scalar(text("SHOW TIME ZONE")) == harness_connection.info["zone"]
"""


@pytest.mark.process
@pytest.mark.parametrize("name", ["connect", "first_connect"])
def test_each_test_has_what_a_listener_of_all_engines_sets_up(tmp_path: Path, database: str, name: str) -> None:
    (tmp_path / "shop.py").write_text(SHOP)
    (tmp_path / "test_shop.py").write_text(ON_CONNECT.format(name=name))
    (tmp_path / "pytest.ini").write_text(f"{INI}harness_app = shop:app\n")
    out = run(tmp_path, HARNESS_DATABASE_URL=database, PYTHONPATH=str(ROOT))
    assert "2 passed" in out, out


WITHOUT_A_BROKER = """\
import psutil
from shop import buy


def test_send_stays_in_the_test(harness_jobs, harness_session):
    buy.delay(1)
    assert [ran.task for ran in harness_jobs.drain()] == ["shop.buy"]


def test_worker(harness_worker):
    harness_worker.wait(buy.delay(2).id, "done")
    assert not [child for child in psutil.Process().children(recursive=True) if "valkey" in child.name()]
"""


@pytest.mark.slow
@pytest.mark.process
def test_plugin_starts_no_broker_for_an_app_without_one(tmp_path: Path, database: str) -> None:
    run_sql(database, "CREATE TABLE bought (n int)")
    (tmp_path / "shop.py").write_text(SHOP.replace('Celery("shop")', 'Celery("shop", broker="harness://")'))
    (tmp_path / "test_shop.py").write_text(WITHOUT_A_BROKER)
    (tmp_path / "pytest.ini").write_text(f"{INI}harness_app = shop:app\n")
    assert "2 passed" in (out := run(tmp_path, HARNESS_DATABASE_URL=database)), out
    assert run_sql(database, "SELECT n FROM bought") == [(2,)]


EAGER_IN_TESTS = """\
import shop


def test_worker(harness_worker, monkeypatch):
    monkeypatch.setitem(shop.app.conf, "task_always_eager", False)
    harness_worker.wait(shop.buy.delay(3).id, "done")
"""


@pytest.mark.slow
@pytest.mark.process
def test_worker_starts_although_the_configuration_is_eager(tmp_path: Path, database: str) -> None:
    run_sql(database, "CREATE TABLE bought (n int)")
    (tmp_path / "shop.py").write_text(f"{SHOP}app.conf.update(broker_url='harness://', task_always_eager=True)\n")
    (tmp_path / "test_shop.py").write_text(EAGER_IN_TESTS)
    (tmp_path / "pytest.ini").write_text(f"{INI}harness_app = shop:app\n")
    assert "1 passed" in (out := run(tmp_path, HARNESS_DATABASE_URL=database)), out
    assert run_sql(database, "SELECT n FROM bought") == [(3,)]


SLOW_START = """\
import pytest


@pytest.fixture(scope="session")
def harness_broker_url():
    return "harness://"


def test_start(harness_worker):
    raise AssertionError("not reached")
"""


@pytest.mark.slow
@pytest.mark.process
def test_failed_start_reports_its_timeout_and_no_migrations(tmp_path: Path) -> None:
    never_starts = "import sys, threading\nif 'worker' in sys.argv:\n    threading.Event().wait()\n"
    (tmp_path / "shop.py").write_text(SHOP + never_starts)
    (tmp_path / "test_shop.py").write_text(SLOW_START)
    (tmp_path / "pytest.ini").write_text(
        f"{INI}harness_app = shop:app\nharness_start_timeout = 1.5\nlog_level = INFO\n"
    )
    out = run(tmp_path, "--tb=short", PYTHONPATH=str(ROOT))  # an editable install has only a copy of the plugin
    assert "timed out after 1.5 s" in out, out
    assert "alembic" not in out


@pytest.mark.process
def test_unconfigured_plugin_does_not_affect_other_tests(tmp_path: Path) -> None:
    (tmp_path / "test_it.py").write_text(HARMLESS)
    (tmp_path / "pytest.ini").write_text(INI)
    out = run(tmp_path)
    assert "1 passed, 1 error" in out, out
    assert "harness_app = shop.celery:app" in out


@pytest.mark.slow
@pytest.mark.process
def test_first_test_of_the_tutorial_passes_without_servers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("DATABASE_URL", "PGHOST"):
        monkeypatch.delenv(name, raising=False)
    for block in blocks(DOCS / "jobs.md"):
        save(block, tmp_path)
    out = run(tmp_path, "-o", "harness_app=shop:app", PGPORT="1")  # no local server listens there
    assert "1 passed" in out, out


@pytest.fixture
def unused(app: Celery) -> Servers:
    return Servers()


def test_unmigrated_database_is_reported(unused: Servers, empty_database: str, app: Celery) -> None:
    with pytest.raises(ConfigError, match=r"has no schema 'core'.*harness migrate"):
        unused.database_url(Harness(app, database_url=empty_database))
    assert run_sql(empty_database, "SELECT 1 FROM pg_namespace WHERE nspname = 'core'") == []


def test_unavailable_database_is_reported(unused: Servers, app: Celery) -> None:
    with pytest.raises(ConfigError, match="is unavailable"):
        unused.database_url(Harness(app, database_url="postgresql://nobody@127.0.0.1:1/nowhere"))


def test_unavailable_engine_is_reported_as_such(unused: Servers, app: Celery) -> None:
    engine = create_engine("postgresql+psycopg2://nobody@127.0.0.1:1/nowhere")
    with pytest.raises(ConfigError, match="point the engine in sessions="):
        unused.database_url(Harness(app, sessions=engine))
