"""A Django task that commits by hand, and saves its progress at a soft time limit. Prints the rows that it leaves."""

import sys
from types import SimpleNamespace
from unittest import mock

import django
from celery import Celery
from celery.app.trace import build_tracer
from celery.exceptions import SoftTimeLimitExceeded
from django.conf import settings
from django.db import connection, transaction
from sqlalchemy import make_url

from harness.ops.adoption.observation import Observation
from harness.ops.adoption.observer import Observer


def save_progress():
    transaction.set_autocommit(False)
    cursor = connection.cursor()
    cursor.execute("INSERT INTO notes VALUES ('item')")
    try:
        with mock.patch.object(Observation, "_add_commit", side_effect=SoftTimeLimitExceeded):
            transaction.commit()
    except SoftTimeLimitExceeded:
        cursor.execute("INSERT INTO notes VALUES ('stopped')")
        transaction.commit()


def main(url):
    database = {
        "NAME": url.database,
        "USER": url.username,
        "PASSWORD": url.password,
        "HOST": url.host,
        "PORT": url.port,
    }
    settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", **database}})
    django.setup()
    connection.cursor().execute("CREATE TABLE notes (body text)")
    app = Celery("observed")
    task = app.task(save_progress, lazy=False)
    _watching = Observer([task], SimpleNamespace(send=lambda name, profile: None))
    build_tracer(task.name, task, app=app)("id", (), {}, {"id": "id"})
    connection.close()
    with connection.cursor() as cursor:
        cursor.execute("SELECT body FROM notes ORDER BY body")
        print(*(body for (body,) in cursor))


if __name__ == "__main__":
    main(make_url(sys.argv[1]))
