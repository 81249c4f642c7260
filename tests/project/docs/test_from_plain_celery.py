"""The migration guide: its jobs pass their rehearsals, and the way to the first one is short."""

import os
import re
import tomllib

import pytest

from tests.project.docs.diffs import side
from tests.project.docs.pages import DOCS, ROOT, Block, blocks, run_tests, save
from tests.rigs import forked
from tests.rigs.servers import run_sql

PAGE = DOCS / "howto" / "from-plain-celery.md"
REHEARSAL = PAGE.with_name("rehearsal.md")
#: The job of the recipe that counts mails and calls.
WELCOME = """
from urllib.request import urlopen
from django.conf import settings
from django.core.mail import send_mail

@harness.job(effects="external", time_limit=30)
def welcome(address):
    send_mail("Welcome", "Hello", "shop@example.com", [address])
    urlopen(f"{settings.CRM_URL}/contacts/{address}", b"").close()
"""
#: The parts of the Django project that the guide does not show.
DJANGO = {
    "shop/__init__.py": "from shop.celery import app",
    "shop/settings.py": """
import os, dj_database_url

INSTALLED_APPS = ["shop", "harness.contrib.django"]
DATABASES = {"default": dj_database_url.config()}
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
CELERY_BROKER_URL = os.environ["CELERY_BROKER_URL"]
""",
    "shop/models.py": """
from django.db import models

class Account(models.Model):
    points = models.IntegerField(default=0)

    class Meta:
        db_table = "accounts"
""",
    "check.py": """
import os, pathlib, django, shop
django.setup()

from harness.testing import Worker
from shop.models import Account
from shop.tasks import credit_points

def observe(account, points):
    return Account.objects.get(id=account).points

(folder := pathlib.Path("worker").resolve()).mkdir()
servers = {"broker_url": os.environ["CELERY_BROKER_URL"], "database_url": os.environ["DATABASE_URL"]}
with Worker("shop", folder, service="shop", **servers) as worker:
    worker.rehearse(lambda: credit_points.s(Account.objects.create().id, 50), observe)
assert {account.points for account in Account.objects.all()} == {50}
""",
}


def titled(title: str, language: str) -> list[Block]:
    return [block for block in blocks(PAGE) if (block.title, block.language) == (title, language)]


def get_recipe(title: str) -> str:
    [block] = [block for block in blocks(REHEARSAL) if block.title == title]
    return block.text


def test_documented_minimum_versions_match_the_package() -> None:
    """The README names the minimum versions that the package declares."""
    asked = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    lowest = dict(re.findall(r"(\w+)>=(\d+\.\d+)", " ".join(asked["dependencies"])))
    lowest["python"] = asked["requires-python"].removeprefix(">=")
    readme = (ROOT / "README.md").read_text(encoding="utf-8")
    for name, package in (("Python", "python"), ("Celery", "celery"), ("SQLAlchemy", "sqlalchemy")):
        assert f"{name} {lowest[package]}" in readme


def test_way_to_a_first_rehearsed_job_takes_at_most_5000_words() -> None:
    pages = [ROOT / "README.md", PAGE, REHEARSAL]
    assert sum(len(page.read_text(encoding="utf-8").split()) for page in pages) <= 5000


def apply_diffs(title: str) -> str:
    return "\n\n".join(side(block.text, "+") for block in titled(title, "diff"))


@pytest.fixture
def environment(database, redis_url, tmp_path):
    [schema] = titled("schema.sql", "sql")
    run_sql(database, schema.text)
    urls = {"DATABASE_URL": database, "HARNESS_DATABASE_URL": database, "CELERY_BROKER_URL": redis_url}
    return os.environ | urls | {"PYTHONPATH": f"{tmp_path}{os.pathsep}{ROOT}"}


@pytest.mark.process
def test_sqlalchemy_job_passes_its_rehearsal(environment, database, tmp_path) -> None:
    environment["DATABASE_URL"] = database.replace("postgresql://", "postgresql+psycopg2://")
    (tmp_path / "shop.py").write_text(apply_diffs("shop.py"))
    save(*titled("pytest.ini", "ini"), tmp_path)
    save(*titled("test_shop.py", "python"), tmp_path)
    done = run_tests("test_shop.py", environment, tmp_path)
    assert "1 passed" in done.stdout, done.stdout + done.stderr


def save_django_project(folder, additions) -> None:
    (folder / "shop").mkdir()
    for name, text in (DJANGO | {name: apply_diffs(name) for name in ("shop/celery.py", "shop/tasks.py")}).items():
        (folder / name).write_text(text + "\n" + additions.get(name, ""))


@pytest.mark.process
def test_recipe_counts_mails_and_calls(environment, tmp_path) -> None:
    save_django_project(tmp_path, {"shop/settings.py": get_recipe("shop/settings.py"), "shop/tasks.py": WELCOME})
    (tmp_path / "pytest.ini").write_text("[pytest]\nharness_app = shop.celery:app\n")
    (tmp_path / "test_welcome.py").write_text(get_recipe("test_welcome.py"))
    environment |= {"DJANGO_SETTINGS_MODULE": "shop.settings", "CRM_URL": ""}
    del environment["HARNESS_DATABASE_URL"]
    done = run_tests("test_welcome.py", environment, tmp_path)
    assert "1 passed" in done.stdout, done.stdout + done.stderr
    assert "shop.tasks.welcome was NOT VERIFIED under" in done.stdout


@pytest.mark.process
def test_django_job_passes_its_rehearsal(environment, tmp_path) -> None:
    save_django_project(tmp_path, {})
    done = forked.celery(["check.py"], environment | {"DJANGO_SETTINGS_MODULE": "shop.settings"}, tmp_path, programs=1)
    assert done.returncode == 0, done.stdout + done.stderr
