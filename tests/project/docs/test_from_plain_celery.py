"""The migration guide: the shop passes the same tests before and after, and no longer needs its table of keys."""

import re
import tomllib
from pathlib import Path

import pytest
from sqlalchemy.engine import make_url

from tests.project.docs.diffs import side
from tests.project.docs.pages import DOCS, ROOT, Block, blocks, run_tests, save
from tests.rigs import forked
from tests.rigs.servers import run_sql

PAGE = DOCS / "howto" / "from-plain-celery.md"
SHOP_TESTS = """
import pytest
from sqlalchemy import text

import shop

shop.app.conf.task_always_eager = True
shop.app.conf.task_eager_propagates = True


@pytest.fixture(autouse=True)
def tables():
    with shop.SessionLocal.begin() as session:
        session.execute(text("TRUNCATE accounts, payments, payment_keys"))
        session.execute(text("INSERT INTO accounts VALUES (7, 0)"))


def test_payment_is_booked_once(monkeypatch):
    monkeypatch.setattr(shop, "mail", lambda account, message: None)
    shop.payment_came("event-1", 7, 500)
    shop.payment_came("event-1", 7, 500)
    with shop.SessionLocal() as session:
        assert session.scalar(text("SELECT count(*) FROM payments")) == 1
"""
#: Covers what the shop's own test misses by emptying the table.
SEND_AN_OLD_EVENT = """
import shop
shop.app.conf.task_always_eager = True
shop.mail = print
shop.payment_came("old-event", 7, 500)
shop.payment_came("new-event", 7, 500)
shop.credit_points.delay(7, 4)
shop.double_points.delay(7)
"""


def titled(title: str, language: str) -> list[Block]:
    return [block for block in blocks(PAGE) if (block.title, block.language) == (title, language)]


def test_documented_minimum_versions_match_the_package() -> None:
    """The README names the minimum versions that the package declares."""
    asked = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    lowest = dict(re.findall(r"(\w+)>=(\d+\.\d+)", " ".join(asked["dependencies"])))
    lowest["python"] = asked["requires-python"].removeprefix(">=")
    readme = (ROOT / "README.md").read_text(encoding="utf-8")
    for name, package in (("Python", "python"), ("Celery", "celery"), ("SQLAlchemy", "sqlalchemy")):
        assert f"{name} {lowest[package]}" in readme


def test_async_example_is_the_task_that_the_faults_are_injected_into() -> None:
    [block] = titled("metering.py", "diff")
    assert side(block.text, "-") in (ROOT / "tests/ops/adoption/metering.py").read_text()


@pytest.mark.process
def test_migration_guide_works_step_by_step(database: str, tmp_path: Path) -> None:
    """The old tests pass once on the migrated shop, and repeatedly once they clear the job IDs."""
    url = make_url(database).set(drivername="postgresql+psycopg2").render_as_string(hide_password=False)
    environment = {"PATH": "", "DATABASE_URL": url, "PYTHONPATH": str(ROOT)}

    def tests_say() -> str:
        done = run_tests("test_shop.py", environment, tmp_path)
        return done.stdout + done.stderr

    def sql(title: str) -> None:
        [block] = titled(title, "sql")
        run_sql(database, block.text)

    sql("schema.sql")
    *shop, without_keys = (block.text for block in titled("shop.py", "diff"))
    [forget_ids] = titled("test_shop.py", "diff")
    old, new = ("\n\n".join(side(text, sign) for text in shop) for sign in "-+")

    (tmp_path / "test_shop.py").write_text(SHOP_TESTS)
    (tmp_path / "shop.py").write_text(old)
    assert "1 passed" in (out := tests_say()), out
    (tmp_path / "shop.py").write_text(new)
    assert "1 passed" in (out := tests_say()), out
    assert "1 failed" in (out := tests_say()), out
    before, after = (side(forget_ids.text, sign) for sign in "-+")
    assert before in SHOP_TESTS
    (tmp_path / "test_shop.py").write_text(SHOP_TESTS.replace(before, after))
    assert "1 passed" in (out := tests_say()), out

    run_sql(database, "INSERT INTO payment_keys VALUES ('old-event')")
    [script] = [block for block in blocks(PAGE.with_name("replace.md")) if block.title == "import_keys.py"]
    save(script, tmp_path)
    done = forked.celery([script.title], environment, tmp_path)
    assert done.returncode == 0, done.stderr
    run_sql(database, "DROP TABLE payment_keys; TRUNCATE payments")
    assert side(without_keys, "-") in new
    (tmp_path / "shop.py").write_text(new.replace(side(without_keys, "-"), ""))
    (tmp_path / "send.py").write_text(SEND_AN_OLD_EVENT)
    done = forked.celery(["send.py"], environment, tmp_path)
    assert done.returncode == 0, done.stderr
    assert run_sql(database, "SELECT account, cents FROM payments") == [(7, 500)]
    assert run_sql(database, "SELECT points FROM accounts") == [(8,)]
