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
    """Unpinned packages get their latest release. None selects the embedded PostgreSQL 18."""

    pins: tuple[str, ...]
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
    # The oldest supported Django.
    return (*sorted(pins), "django==5.2.*")


LANES = {
    "lowest": Lane(read_floors()),
    "postgres14": Lane(("sqlalchemy==2.1.*", "redis==6.4.*", "django==5.2.*", "sentry-sdk==2.*"), 14),
    "postgres15": Lane(("sqlalchemy==2.0.*", "redis==7.*", "django==6.0.*"), 15),
    "postgres16": Lane(("sqlalchemy==2.1.0", "redis==7.*", "sentry-sdk==3.*"), 16),
    "postgres17": Lane(("sqlalchemy==2.0.*", "sentry-sdk==2.*"), 17),
    "latest": Lane(("django>=6.1",)),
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
    return Lane(tuple(pins))
