"""Run the test app's jobs on another transaction adapter, named by TEST_ADAPTER in the environment."""

import os

from sqlalchemy import create_engine, make_url

ADAPTERS = ("psycopg2", "psycopg", "sessions", "django")


def get_adapter():
    return os.environ.get("TEST_ADAPTER", ADAPTERS[0])


def configure_adapter():
    """Return the keywords for `Harness()`."""
    if get_adapter() == "psycopg2":
        return {}
    url = make_url(os.environ["HARNESS_DATABASE_URL"])
    if get_adapter() == "psycopg":
        os.environ["HARNESS_DATABASE_URL"] = url.set(drivername="postgresql+psycopg").render_as_string(False)
        return {}
    if get_adapter() == "sessions":
        return {"sessions": create_engine(url.set(drivername="postgresql+psycopg2"))}
    from django.conf import settings

    default = {"NAME": url.database, "USER": url.username, "PASSWORD": url.password, "HOST": url.host, "PORT": url.port}
    settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", **default}})
    return {"database": "django"}
