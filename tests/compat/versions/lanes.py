"""The version combinations that `make compat` tests."""

import os
import tomllib
from dataclasses import dataclass
from pathlib import Path

from packaging.requirements import Requirement

ROOT = Path(__file__).parents[3]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
#: The extras that applications install next to their own pins.
EXTRAS = ("alerts", "attachments", "console", "http", "metrics", "testing")


@dataclass(frozen=True)
class Lane:
    """Unpinned packages get their latest release. None selects this Python, or the embedded PostgreSQL 18."""

    pins: tuple[str, ...]
    python: str | None = None
    postgres: int | None = None


def read_floors():
    """Pin every dependency to the lower bound that pyproject.toml declares."""
    lines = PROJECT["dependencies"] + [line for extra in EXTRAS for line in PROJECT["optional-dependencies"][extra]]
    pins = {
        f"{requirement.name}=={bound.version}"
        for requirement in map(Requirement, lines)
        for bound in requirement.specifier
        if bound.operator == ">=" and requirement.marker is None
    }
    # Celery's own floors for its pool and AMQP client, and the oldest supported Django.
    return (*sorted(pins), "billiard==4.2.1", "amqp==5.1.1", "django==4.2.*")


LANES = {
    "lowest": Lane(read_floors()),
    "celery55": Lane(
        ("celery==5.5.*", "sqlalchemy==2.1.*", "redis==5.2.*", "django==5.2.*", "sentry-sdk==2.*"), "3.12", 14
    ),
    "celery56": Lane(("celery==5.6.*", "sqlalchemy==2.0.*", "redis==6.*", "django==6.0.*"), "3.13", 15),
    "celery56-sqlalchemy21": Lane(("celery==5.6.0", "sqlalchemy==2.1.*", "redis==7.*", "sentry-sdk==3.*"), "3.11", 16),
    "celery57-sqlalchemy20": Lane(("celery==5.7.*", "sqlalchemy==2.0.*", "redis==6.4.*"), "3.12", 17),
    "python314": Lane(("django>=6.1",), "3.14"),
    "latest": Lane(("django>=6.1",), "3.15"),
}
#: The libraries whose private names the harness uses, by their repository.
UPSTREAM = {
    "celery": "celery/celery",
    "kombu": "celery/kombu",
    "sqlalchemy": "sqlalchemy/sqlalchemy",
    "django": "django/django",
}


def build_upstream_lane():
    """Return the lane of the development branches. UPSTREAM_SOURCES may name a folder with a checkout of each."""
    folder = os.environ.get("UPSTREAM_SOURCES")
    pins = (
        f"{name} @ {Path(folder, name).resolve().as_uri() if folder else f'git+https://github.com/{repository}'}"
        for name, repository in UPSTREAM.items()
    )
    return Lane(tuple(pins), "3.13")
