"""A project that only sets HARNESS_DATABASE_URL: no `database=` and no `harness.contrib.django`."""

import os
import sys

import django
from celery import Celery
from django.conf import settings
from django.test.utils import setup_databases, setup_test_environment, teardown_databases
from sqlalchemy import text
from sqlalchemy.orm import Session

from harness import Harness

name = os.environ["PGDATABASE"]
test_name = f"scratch_{name}" if "custom" in sys.argv else None
settings.configure(
    DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", "NAME": name, "TEST": {"NAME": test_name}}}
)
django.setup()
harness = Harness(Celery("standalone", broker="memory://"))


@harness.job
def where(session: Session):
    return session.scalar(text("SELECT current_database()"))


harness.database.engine.connect().close()  # a pooled connection to the real database
setup_test_environment()
print(where.apply().result)
databases = setup_databases(verbosity=0, interactive=False)
print(where.apply().result)
teardown_databases(databases, verbosity=0)
