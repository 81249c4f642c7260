"""`harness dev` with an app whose jobs run on its own connection."""

import sys

from celery import Celery
from sqlalchemy import create_engine

from harness import Harness
from harness.dev import environment, supervisor


def test_dev_requires_configured_instead_of_starting_a_second_database(tmp_path, monkeypatch, capsys):
    engine = create_engine("postgresql+psycopg2://user:secret@127.0.0.1:1/shop")
    harness = Harness(Celery("shop", broker="memory://", set_as_current=False), sessions=engine)
    monkeypatch.setattr(environment, "find_app", lambda _: harness.app)
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.delenv("HARNESS_DATABASE_URL", raising=False)

    assert supervisor.run("shop", data=tmp_path) == 1
    assert "Pass --configured to migrate and use postgresql+psycopg2://127.0.0.1:1/shop" in capsys.readouterr().out
