"""Connect an app as the README does: by a keyword, and without `HARNESS_DATABASE_URL`."""

import os

from sqlalchemy import create_engine, make_url
from sqlalchemy.orm import sessionmaker


def configure_django(url, **options):
    from django.conf import settings

    login = {"NAME": url.database, "USER": url.username, "PASSWORD": url.password, "HOST": url.host, "PORT": url.port}
    settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", "OPTIONS": options, **login}})


def choose_keywords(setup):
    """Return the keywords for `Harness()`, which lead to `DATABASE_URL`."""
    url = make_url(os.environ["DATABASE_URL"])
    if setup == "django":
        configure_django(url)
        return {"database": "django"}
    return {"sessions": sessionmaker(create_engine(url.set(drivername="postgresql+psycopg2")))}
