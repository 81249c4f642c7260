"""A rehearsal on Django and on async SQLAlchemy, with each driver. The checks are in `project`."""

import pytest

from tests.testing.rehearsal.projects import run_checks


@pytest.mark.parametrize(("driver", "broker"), [("psycopg2", None), ("psycopg", "harness://")], ids=["redis", "own"])
def test_django_is_rehearsed(tmp_path, database, redis_url, driver, broker):
    selection = ("check_django.py", "--ds", "django_settings")
    output = run_checks(
        tmp_path,
        database,
        redis_url,
        *selection,
        app="django_shop.celery",
        driver=driver,
        broker=broker,
        is_forked=False,
    )
    assert "9 passed" in output


@pytest.mark.parametrize(("driver", "broker"), [("asyncpg", None), ("psycopg", "harness://")], ids=["redis", "own"])
def test_async_sqlalchemy_is_rehearsed(tmp_path, database, redis_url, driver, broker):
    output = run_checks(tmp_path, database, redis_url, "check_async.py", app="async_shop", driver=driver, broker=broker)
    assert "4 passed" in output
