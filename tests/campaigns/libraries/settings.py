import os
from pathlib import Path

import pymysql
from sqlalchemy import make_url

pymysql.install_as_MySQLdb()


def describe(engine, variable):
    url = make_url(os.environ[variable])
    login = {"USER": url.username, "PASSWORD": url.password or "", "HOST": url.host, "PORT": url.port}
    return {"ENGINE": f"django.db.backends.{engine}", "NAME": url.database or "", **login}


DATABASES = {"default": describe("postgresql", "DATABASE_URL"), "legacy": describe("mysql", "MYSQL_URL")}
INSTALLED_APPS = [
    *("django.contrib.auth", "django.contrib.contenttypes", "auditlog", "cacheops", "django_db_logger", "guardian"),
    *("mptt", "reversion", "simple_history", "taggit", "waffle", "tests.campaigns.libraries.shop", "django_cleanup"),
]
MIGRATION_MODULES = dict.fromkeys(app.rpartition(".")[2] for app in INSTALLED_APPS)
AUTHENTICATION_BACKENDS = ["guardian.backends.ObjectPermissionBackend"]
ANONYMOUS_USER_NAME = None
CACHEOPS_REDIS = os.environ["BROKER_URL"]
CACHEOPS = {"shop.price": {"ops": "all", "timeout": 600}}
MEDIA_ROOT = Path(os.environ["SAID"]).with_name("media")
SECRET_KEY = "dummy-key"
