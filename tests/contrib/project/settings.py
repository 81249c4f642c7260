"""The example shop's settings, varied by the words in the VARIANT environment variable."""

import os
import sys

from shop.settings import *  # noqa: F403
from shop.settings import DATABASES, INSTALLED_APPS

variant = os.environ.get("VARIANT", "").split()
default = DATABASES["default"]
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
CELERY_IMPORTS = ["tests.contrib.project.tasks"]
CELERY_HARNESS_LEASE = 5.0


class Router:
    def db_for_read(self, model, **hints):
        return "replica"

    def db_for_write(self, model, **hints):
        return "replica" if model._meta.app_label == "sessions" else "default"


if "psycopg2" in variant:
    sys.modules["psycopg"] = None
if "persistent" in variant:
    default["CONN_MAX_AGE"] = 600
if "pool" in variant:
    default["OPTIONS"] = {"pool": {"min_size": 1, "max_size": 2}}
if "bound" in variant:
    default["OPTIONS"] = {"server_side_binding": True}
if "router" in variant:
    DATABASES["replica"] = dict(default)
    DATABASE_ROUTERS = [Router()]
if "owner" in variant:
    DATABASES["admin"] = {**default, "HOST": os.environ.get("ADMIN_HOST", default.get("HOST", ""))}
    DATABASES["other"] = {**default, "NAME": "postgres"}
    default["USER"] = os.environ.get("APP_ROLE") or default.get("USER", "")
if "ledger" in variant:
    DATABASES["ledger"] = {**default, "NAME": os.environ["LEDGER"]}
    CELERY_HARNESS_ONCE_DATABASES = [f"django:{alias}" for alias in ("ledger", "admin") if alias in DATABASES]
if "results" in variant:
    INSTALLED_APPS.append("django_celery_results")
    CELERY_RESULT_BACKEND = "django-db"
