"""An app on Django's database, whose pool is capped at 10 connections."""

import os

import django
from celery import Celery
from django.conf import settings
from sqlalchemy import make_url

from harness import Harness

URL = make_url(os.environ.pop("HARNESS_DATABASE_URL"))
default = {"ENGINE": "django.db.backends.postgresql", "NAME": URL.database, "USER": URL.username}
default |= {"PASSWORD": URL.password or "", "HOST": URL.host, "PORT": URL.port}
settings.configure(DATABASES={"default": default | {"OPTIONS": {"pool": {"min_size": 1, "max_size": 10}}}})
django.setup()

app = Celery("tests", broker=os.environ["BROKER_URL"])
harness = Harness(app, database="django", track=["*"], sentry=False)
