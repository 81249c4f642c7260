"""Which servers the environment or the app names, and the file that names those of a run to other shells."""

import os
import shlex
import sys
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlsplit

from celery import Celery
from celery.app.utils import find_app

from harness.app import Harness
from harness.core.errors import ConfigError
from harness.core.text import masked
from harness.dev.server import write_secret

DATABASE = "HARNESS_DATABASE_URL"
BROKER = "CELERY_BROKER_URL"
RESULTS = "CELERY_RESULT_BACKEND"
#: Whose variables a shell has: the folder of the run that wrote them.
FOLDER = "HARNESS_DEV_FOLDER"
#: Where an app names a broker to read from, or to write to, beside CELERY_BROKER_URL.
BROKERS_APART = {"broker_read_url": "CELERY_BROKER_READ_URL", "broker_write_url": "CELERY_BROKER_WRITE_URL"}
#: All that name a server.
NAMES = (DATABASE, BROKER, *BROKERS_APART.values(), RESULTS)


def harness_of(app: str | Celery | Harness) -> Harness:
    """The harness of an app, or of what stands behind `celery -A`."""
    if isinstance(app, Harness):
        return app
    return Harness.of(find_app(app) if isinstance(app, str) else app)


def names_a_database(harness: Harness) -> bool:
    """Do the environment or the app's configuration say where PostgreSQL is?"""
    return bool(
        os.environ.get(DATABASE)
        or any(harness.overrides.get(name) is not None for name in ("database_url", "database", "sessions"))
        or harness.app.conf.get("harness_database")
        or harness.app.conf.get("harness_sessions")
        or harness.app.conf.get("harness_database_url")
    )


@dataclass(frozen=True, slots=True)
class Configured:
    """URLs; None where none is named. `apart`: the variables of the brokers that are named beside it."""

    database: str | None
    broker: str | None
    results: str | None
    apart: tuple[str, ...] = ()


def configured(app_name: str) -> Configured:
    """Load the app (``celery -A``) and ask it."""
    sys.path.insert(0, os.getcwd())  # as the celery command does
    harness = harness_of(app_name)
    conf = harness.app.conf
    try:
        database = os.environ.get(DATABASE) or harness.database_url
    except ConfigError:  # none; what else may be wrong is said by the programs, each of which reads the settings
        database = None
    apart = {variable: os.environ.get(variable) or conf.get(name) for name, variable in BROKERS_APART.items()}
    apart = {variable: url for variable, url in apart.items() if url}
    broker = conf.broker_url or next(iter(apart.values()), None)
    return Configured(database, broker and one_url(broker), conf.result_backend, tuple(apart))


def one_url(url: str | Iterable[str]) -> str:
    """A broker's URL as its variable has it: Celery takes a list of several as well."""
    return url if isinstance(url, str) else ";".join(url)


def whose(name: str) -> str:
    """Where a URL that is used comes from: the environment's variable `name`, or the app's configuration."""
    if not os.environ.get(name):
        return "the configured one"
    run = os.environ.get(FOLDER)
    return f"from {name} in the environment" + (f" (of the run in {run})" if run else "")


def without_password(url: str) -> str:
    """The URL, or each of several with a `;` between them, without user and password."""
    told = []
    for one in url.split(";"):
        parts = urlsplit(masked(one))
        told.append(parts._replace(netloc=parts.netloc.rpartition("@")[2]).geturl())
    return ";".join(told)


class EnvFile:
    """``data``: folder of the run."""

    def __init__(self, data: Path) -> None:
        self.data, self.path = data, data / "env"

    def write(self, env: Mapping[str, str]) -> None:
        """Write those of the variables of ``env`` that name servers. Readable by its owner alone."""
        lines = [f"export {name}={shlex.quote(env[name])}\n" for name in NAMES if name in env]
        lines.append(f"export {FOLDER}={shlex.quote(str(self.data))}\n")
        write_secret(self.path, "".join(lines))
        (self.data / ".gitignore").write_text("*\n")

    def remove(self) -> None:
        """The servers are gone."""
        self.path.unlink(missing_ok=True)

    def forget(self, env: dict[str, str]) -> None:
        """A shell that has read the file names the servers of an earlier run, not ones of the user's own."""
        if os.environ.get(FOLDER) == str(self.data):
            for name in (*NAMES, FOLDER):
                os.environ.pop(name, None)
                env.pop(name, None)
