"""What an operator can see and do: `status()`, the CLI, the HTTP API, the metrics and the documented tables."""

from __future__ import annotations

import json
import tomllib
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any

from celery.bin.celery import celery
from click.testing import CliRunner
from prometheus_client.parser import text_string_to_metric_families
from sqlalchemy import text

from tests.campaigns.pairs.app import STACK, app, engine, harness

#: The package that holds `cli` and `console`, which depends on the revision under test.
_ENTRY_POINT = tomllib.loads(Path("pyproject.toml").read_text())["project"]["entry-points"]["celery.commands"]
_OPERATIONS = _ENTRY_POINT["harness"].partition(".cli")[0]
celery.add_command(import_module(f"{_OPERATIONS}.cli").harness, "harness")


class CommandFailed(Exception):
    pass


def sql(statement: str, **parameters: Any) -> list[dict[str, Any]]:
    with engine.connect() as connection:
        return [dict(row) for row in connection.execute(text(statement), parameters).mappings()]


def command(*arguments: str, codes: tuple[int, ...] = (0,)) -> str:
    """Run `celery harness` in this process, and return its output."""
    result = CliRunner().invoke(celery, ["-A", "tests.campaigns.pairs.app", "harness", *arguments])
    if result.exit_code not in codes:
        raise CommandFailed(f"harness {' '.join(arguments)}: {result.exception!r}: {result.output[-500:]}")
    return result.stdout if "--json" in arguments or "metrics" in arguments else result.output


@cache
def _open_console() -> Any:
    from starlette.testclient import TestClient

    token = json.loads(command("console", "token", "create", "pairs", "--permission=all", "--all-tenants", "--json"))
    console = import_module(f"{_OPERATIONS}.console.app").create_app(harness)
    return TestClient(console, "http://127.0.0.1", headers={"Authorization": f"Bearer {token['token']}"})


def describe(job_id: str) -> dict[str, str | None]:
    """Return the job's state according to the CLI and, on the prefork stacks, the HTTP API, which is slow to load."""
    printed = json.loads(command("job", job_id, "--json", codes=(0, 3)))
    states = {"cli": printed[0]["state"] if printed else None}
    if STACK.pool != "prefork":
        return states
    answer = _open_console().get(f"/api/v1/jobs/{job_id}")
    served = [] if answer.status_code == 404 else answer.raise_for_status().json()
    return states | {"api": served[0]["state"] if served else None}


def read_results(job_ids: list[str]) -> dict[str, str]:
    return {job_id: app.AsyncResult(job_id).state for job_id in job_ids}


def read_metrics() -> list[dict[str, Any]]:
    families = text_string_to_metric_families(command("metrics"))
    return [{"name": one.name, "value": one.value, **one.labels} for family in families for one in family.samples]


def find_copies(marker: str) -> list[str]:
    """Return the harness's tables that contain the text, also as bytes."""
    tables = [row["tablename"] for row in sql("SELECT tablename FROM pg_tables WHERE schemaname = 'core'")]
    searches = [f"SELECT '{table}' AS name FROM core.{table} t WHERE t::text ~ :pattern" for table in tables]
    return [row["name"] for row in sql(" UNION ".join(searches), pattern=f"{marker}|{marker.encode().hex()}")]
