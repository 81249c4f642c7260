import os
import sys

import dj_database_url

if os.environ["DRIVER"] == "psycopg2":
    sys.modules["psycopg"] = None  # Django prefers psycopg 3

DATABASES = {"default": dj_database_url.parse(os.environ["DATABASE_URL"])}
INSTALLED_APPS = ["django.contrib.contenttypes", "harness.contrib.django", "django_shop"]
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
SECRET_KEY = "not secret"
