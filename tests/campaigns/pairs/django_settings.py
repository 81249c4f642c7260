"""Django's settings for the app. On gevent, a capped pool keeps the tasks from opening a connection each."""

import os

from sqlalchemy import make_url

from tests.campaigns.pairs import journal
from tests.campaigns.pairs.case import APP_POOL, read_plan

_url = make_url(os.environ["HARNESS_DATABASE_URL"])
_is_green = read_plan(journal.get_folder())[0].pool == "gevent"
SECRET_KEY = "pairs"
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": _url.database,
        "USER": _url.username,
        "PASSWORD": _url.password,
        "HOST": _url.host,
        "PORT": _url.port,
        "CONN_MAX_AGE": 0 if _is_green else None,
        "OPTIONS": {"pool": {"min_size": 1, "max_size": APP_POOL, "timeout": 120}} if _is_green else {},
    }
}
