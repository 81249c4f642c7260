"""`harness dev` with an app whose jobs run on its own connection. The tutorial's test covers a complete run."""

import os
import sys

import pytest

from harness.dev import app_connection, supervisor
from harness.dev.environment import get_harness

pytestmark = pytest.mark.process

EMBEDDED = "postgresql://dev:secret@127.0.0.1:2/dev"
SQLALCHEMY = """
import os
from celery import Celery
from sqlalchemy import create_engine
from harness import Harness

app = Celery("shop", broker="memory://", set_as_current=False)
Harness(app, sessions=create_engine(os.environ.get({variable!r}, "postgresql+asyncpg://user:secret@127.0.0.1:1/shop")))
"""
DJANGO = """
import os
from celery import Celery
from django.conf import settings
from sqlalchemy import make_url
from harness import Harness

url = make_url(os.environ.get({variable!r}, "postgresql://127.0.0.1:1/shop"))
login = dict(ENGINE="django.db.backends.postgresql", NAME=url.database, HOST=url.host, PORT=url.port)
settings.configure(DATABASES=dict(default=login))
app = Celery("shop")
Harness(app, database="django")
"""


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    for name in ("HARNESS_DATABASE_URL", "DATABASE_URL"):
        monkeypatch.delenv(name, raising=False)
    yield
    sys.modules.pop("own_shop", None)


@pytest.mark.slow
def test_app_that_ignores_database_url_is_not_migrated(tmp_path, capsys):
    (tmp_path / "own_shop.py").write_text(SQLALCHEMY.format(variable="SHOP_DATABASE"))
    assert supervisor.DevRun("own_shop", tmp_path / "data").run() == 1
    output = capsys.readouterr().out
    assert "does not follow DATABASE_URL" in output
    assert "Pass --configured to migrate and use postgresql+psycopg2://127.0.0.1:1/shop" in output
    assert "migrate |" not in output


@pytest.mark.parametrize(("variable", "expected"), [("DATABASE_URL", True), ("SHOP_DATABASE", False)])
def test_django_settings_are_checked(tmp_path, variable, expected):
    (tmp_path / "own_shop.py").write_text(DJANGO.format(variable=variable))
    env = os.environ | {"DATABASE_URL": EMBEDDED, "HARNESS_DATABASE_URL": EMBEDDED}
    assert app_connection.follows("own_shop", env) is expected


def test_url_keeps_the_scheme_that_the_app_expects(tmp_path, monkeypatch):
    (tmp_path / "own_shop.py").write_text(SQLALCHEMY.format(variable="DATABASE_URL"))
    harness = get_harness("own_shop")
    assert app_connection.build_url(harness, EMBEDDED) == "postgresql+asyncpg://dev:secret@127.0.0.1:2/dev"
    monkeypatch.setenv("DATABASE_URL", "postgres://127.0.0.1:1/shop")
    assert app_connection.build_url(harness, EMBEDDED) == "postgres://dev:secret@127.0.0.1:2/dev"
