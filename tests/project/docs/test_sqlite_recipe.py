"""A Django suite that fails on SQLite passes with the settings from the error and the testing guide."""

import os
import shutil
import subprocess
import sys
from importlib.util import find_spec

import pytest

from tests.project.docs.pages import DOCS, ROOT, blocks

SQLITE = '\nDATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}\n'
TESTS = """
from django.db import connection

from .celery import harness


class EnqueueTests(TestCase):
    def test_implicit_connection(self):
        assert harness.enqueue(credit_points, EMAIL, 50).state == "enqueued"

    def test_explicit_connection(self):
        assert harness.enqueue(connection, credit_points, EMAIL, 50).state == "enqueued"
"""
SETTINGS_CLASS = """
from configurations import Configuration


class Dev(Configuration):
    SECRET_KEY = "test"
    DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
"""
VENDOR_TEST = """
from django.db import connection
from django.test import TestCase


class DatabaseTests(TestCase):
    def test_vendor(self):
        assert connection.vendor == "postgresql"
"""


@pytest.mark.process
@pytest.mark.slow
def test_django_suite_moves_from_sqlite_to_the_embedded_postgresql(tmp_path):
    project = shutil.copytree(ROOT / "examples/django_shop", tmp_path / "project")
    recipe, _ = [block for block in blocks(DOCS / "howto/testing.md") if block.title == "shop/settings_test.py"]
    for name, text in {"shop/settings.py": SQLITE, "shop/tests.py": TESTS, recipe.title: recipe.text}.items():
        with (project / name).open("a") as file:
            file.write(text)

    def run_suite(*arguments):
        command = [sys.executable, "manage.py", "test", *arguments]
        environment = os.environ | {"CELERY_BROKER_URL": "memory://", "HARNESS_DATABASE_URL": ""}
        return subprocess.run(command, cwd=project, env=environment, capture_output=True, text=True, timeout=280)

    failed = run_suite("--settings=shop.settings", "-k", "EnqueueTests").stderr
    assert failed.count(recipe.lines[-1]) == 2, failed
    assert ".delay()" not in failed
    passed = run_suite("--settings=shop.settings_test", "--parallel=2")
    assert (passed.returncode, "Ran 6 tests" in passed.stderr) == (0, True), passed.stderr


@pytest.mark.process
@pytest.mark.slow
def test_settings_class_moves_to_the_embedded_postgresql(tmp_path):
    if not find_spec("configurations"):
        pytest.skip("needs django-configurations, which is not a development dependency")
    _, recipe = [block for block in blocks(DOCS / "howto/testing.md") if block.title == "shop/settings_test.py"]
    (tmp_path / "shop").mkdir()
    files = {"shop/__init__.py": "", "shop/settings.py": SETTINGS_CLASS, "shop/tests.py": VENDOR_TEST}
    for name, text in (files | {recipe.title: recipe.text}).items():
        (tmp_path / name).write_text(text)
    manage = "from configurations.management import execute_from_command_line; execute_from_command_line()"
    command = [sys.executable, "-c", manage, "test", "--settings=shop.settings_test", "--configuration=Test"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=280)
    assert (done.returncode, "Ran 1 test" in done.stderr) == (0, True), done.stderr
