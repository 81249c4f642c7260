"""Run the commands and workers of `shop.py` against a database."""

import os
import shlex
from contextlib import contextmanager

import pytest
from sqlalchemy import make_url

from tests.rigs import forked
from tests.rigs.servers import run_sql
from tests.rigs.workers import ROOT, ForkedWorker

APP = "tests.db.setups.shop"
on_each_layer = pytest.mark.parametrize("layer", ["sessions", "asyncpg", "django"])


def change_url(url, **parts):
    return make_url(url).set(**parts).render_as_string(hide_password=False)


def count(url, rows):
    return run_sql(url, f"SELECT count(*) FROM {rows}")[0][0]


def create_accounts(url):
    run_sql(url, "CREATE TABLE accounts AS SELECT 7 AS id, 0 AS points; GRANT ALL ON accounts TO PUBLIC")


class Shop:
    def __init__(self, layer, url, folder, setup="", **variables):
        self.folder = folder
        self.variables = {
            "SHOP_LAYER": layer,
            "DATABASE_URL": url,
            "SHOP_SETUP": setup,
            "HOME": str(folder),
        } | variables

    def run(self, line, *, variable="", code=0):
        """Run `harness LINE` with this HARNESS_DATABASE_URL, and require the exit `code` unless that is None."""
        environment = os.environ | self.variables | {"HARNESS_DATABASE_URL": variable}
        done = forked.celery(["-A", APP, "harness", *shlex.split(line)], environment, ROOT)
        assert code in (None, done.returncode), done.stdout + done.stderr
        assert "Traceback" not in done.stderr, done.stderr
        return done

    def send(self, code):
        """Run Python code that has the app's names."""
        script = self.folder / "send.py"
        script.write_text(f"from {APP} import *\n{code}", encoding="utf-8")
        done = forked.celery([str(script)], os.environ | self.variables, ROOT)
        assert done.returncode == 0, done.stderr

    @contextmanager
    def worker(self):
        worker = ForkedWorker("", "", self.folder / "worker.log", concurrency=1, environment=self.variables)
        worker.app = APP
        try:
            yield worker.start()
        finally:
            worker.end()
