"""Run the README's examples and commands on a real worker."""

import os
import re
import shlex
import signal
from pathlib import Path

import pytest

from tests.project.docs.pages import ROOT, blocks
from tests.rigs import forked
from tests.rigs.servers import run_sql
from tests.rigs.workers import until

README = ROOT / "README.md"
TEXT = README.read_text(encoding="utf-8")

DJANGO_APP = """
import os, django
from celery import Celery

os.environ["DJANGO_SETTINGS_MODULE"] = "shop.settings"
django.setup()
app = Celery("shop")
"""
DJANGO_TABLE = """
from django.db import connection
from shop import credit_points

connection.cursor().execute("CREATE TABLE accounts AS SELECT 7 AS id, 0 AS points")
"""
DJANGO_MODELS = """
from django.db import models

class Account(models.Model):
    points = models.IntegerField()

    class Meta:
        db_table = "accounts"
"""


def marked(word: str) -> str:
    """Return the code block below a marker."""
    [found] = [block.text for block in blocks(README) if block.mark.startswith(f"{word}:")]
    return found


def commands(heading: str) -> list[list[str]]:
    """The command lines below a heading, without their first word."""
    part = TEXT[TEXT.index(f"## {heading}\n") :]
    return [shlex.split(line, comments=True)[1:] for line in re.findall(r"^celery .*$", part.split("\n## ")[0], re.M)]


def write_sqlalchemy_shop(folder: Path) -> str:
    """Write the app and return the script that sends its jobs."""
    (folder / "shop.py").write_text(marked("sqlalchemy"))
    return "shop.py"


def write_django_shop(folder: Path) -> str:
    (shop := folder / "shop").mkdir()
    (shop / "__init__.py").write_text("from shop.celery import app\nfrom shop.tasks import credit_points\n")
    (shop / "celery.py").write_text(DJANGO_APP + marked("django-app"))
    (shop / "models.py").write_text(DJANGO_MODELS)
    (shop / "tasks.py").write_text(marked("django-tasks"))
    (shop / "settings.py").write_text(marked("django-settings"))
    (folder / "calls.py").write_text(DJANGO_TABLE + marked("django-calls"))
    return "calls.py"


@pytest.mark.parametrize("write_shop", [write_sqlalchemy_shop, write_django_shop], ids=["sqlalchemy", "django"])
def test_example_deduplicates_and_replays(write_shop, empty_database: str, broker_url: str, tmp_path: Path) -> None:
    script = write_shop(tmp_path)
    environment = os.environ | {"DATABASE_URL": empty_database, "CELERY_BROKER_URL": broker_url}
    log = tmp_path / "worker.log"

    def run(*words: str) -> str:
        done = forked.celery(list(words), environment, tmp_path)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def points() -> list[tuple[object, ...]]:
        return run_sql(empty_database, "SELECT id, points FROM accounts ORDER BY id")

    migrate, _check, start = commands("On your own servers")
    run(*migrate)
    worker = forked.Forked([*start, "-c", "1", "-l", "INFO"], tmp_path, environment, log)
    try:
        run(script)
        until(lambda: " dead job_id=order-2 " in log.read_text() or worker.poll() is not None, 60, "a dead letter")
        assert worker.poll() is None, log.read_text()[-3000:]
        until(lambda: " duplicate job_id=order-1 " in log.read_text(), 60, "a duplicate")
        assert points() == [(7, 50)]

        _dev, job, listing, show, replay = commands("A first job")
        for command in (job, listing, show):
            assert "there is no account 8" in run(*command)
        run_sql(empty_database, "INSERT INTO accounts VALUES (8, 0)")
        run(*replay)
        until(lambda: points() == [(7, 50), (8, 20)], 60, "the replay")
    finally:
        os.killpg(worker.pid, signal.SIGKILL)
        worker.wait(10)
