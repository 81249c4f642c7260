"""The reference pages that are made of the code: settings, commands, tables, reasons, metrics, log lines, API.

`python docs/make/reference.py` writes them to docs/reference; tests/docs/test_reference.py compares them.
"""

import ast
import inspect
from collections.abc import Iterator
from dataclasses import fields
from itertools import pairwise
from pathlib import Path
from typing import Any

import click
from api import api
from columns import MEANINGS, TABLES
from fastapi import FastAPI
from sqlalchemy import CheckConstraint, Column, Table, UniqueConstraint
from sqlalchemy.dialects import postgresql
from sqlalchemy.schema import CreateIndex

from harness import observe as log
from harness.cli.main import harness as commands
from harness.console import bulk, steering
from harness.console.api import router
from harness.core import outcome as events
from harness.core.failure import Reason
from harness.settings import Settings
from harness.store.revisions import scripts
from harness.store.tables import tables_of
from harness.watch import metrics_port
from harness.watch.counters import OTHERS
from harness.watch.metrics import FIGURES, MOST_OTHERS, Figure

PAGES = Path(__file__).resolve().parents[1] / "reference"
MADE = "<!-- Made of the code. `python docs/make/reference.py` writes it anew. -->"
WIDTH = 100
DIALECT: Any = postgresql.dialect()  # type: ignore[no-untyped-call]
#: Where the default of a setting is not the field's own.
DEFAULTS = {"service": "the app's name", "database_url": "none, must be set"}

#: The keys that several commands print.
JSON_KEYS = {
    "dead_letter_id": "The id of a dead letter, which `show`, `replay` and `discard` take.",
    "job_id": "The id of the job.",
    "attempts": "How often the handler has run and failed.",
    "deliveries": "How often the message has come to a worker since the last outcome.",
    "reason": "Why the job is dead.",
    "note": "Why a person replayed or discarded it: what `--note` said.",
    "error_type`, `error_message`, `traceback": "The last error.",
    "failures": "Every error so far.",
    "arguments": "What the job was given, as far as it can be read.",
    "message": "The message: queue, headers, properties, and the exact body in `body_base64`.",
    "matched": "How many the command was about. With `dry_run` nothing was changed.",
    "total": "How many there are, whatever `--limit` says.",
    "results": "What was done to each dead letter; with `error` where nothing was.",
}


def pages() -> dict[str, str]:
    """The name and the text of each page."""
    made = {
        "settings.md": settings(),
        "cli.md": cli(),
        "tables.md": tables(),
        "reasons.md": reasons(),
        "events.md": log_lines(),
        "metrics.md": metrics(),
        "api.md": api(),
        "http-api.md": http_api(),
    }
    return {name: f"{text.rstrip()}\n\n{MADE}\n" for name, text in made.items()}


def http_api() -> str:
    """The routes of the HTTP API, from its own description."""
    app = FastAPI()
    for each in (router, bulk.router, steering.router):
        app.include_router(each)
    described = app.openapi()
    parts = []
    for path, methods in described["paths"].items():
        for method, route in methods.items():
            text = route.get("description", "")
            title = route["summary"] + ("" if route["summary"].endswith("?") else ".")
            parts.append(f"## {method.upper()} {path.removeprefix(router.prefix)}\n\n{title} {text}\n")
            if asked := [_parameter(each) for each in route.get("parameters", ()) if each["in"] != "header"]:
                parts.append(f"| parameter | |\n|---|---|\n{_lines(asked)}\n")
            if body := _body(described, route):
                parts.append(f"{body}\n")
    errors = [f"| {status} | {error['description']} |" for status, error in router.responses.items()]
    return f"""# HTTP API

What the [console](../howto/console.md) does, for other systems, under `{router.prefix}`. A token goes into the header
`Authorization: Bearer …`: [who may use it](../howto/console-access.md). Its description in OpenAPI 3.1 is
`{router.prefix}/openapi.json`.

```sh
curl -H "Authorization: Bearer $TOKEN" 'https://console.example/api/v1/dead-letters?task=billing.credit_points&limit=10'
curl -H "Authorization: Bearer $TOKEN" -H 'Idempotency-Key: 7c1e' -X POST https://console.example/api/v1/dead-letters/42/replay
```

Each POST takes an `Idempotency-Key`, any text of your own: the same request with the same key is done once, and gets
the first answer again, for a day. Lists are read page by page: `older` is the next page's `before`.

An error is a problem document (RFC 9457) with `title`, `status` and `detail`:

| status | |
|---|---|
{_lines(errors)}

{_lines(parts)}"""


def _parameter(parameter: dict[str, Any]) -> str:
    return f"| `{parameter['name']}` | {parameter.get('description', '')} |"


def _body(described: dict[str, Any], route: dict[str, Any]) -> str:
    """What the body of a request may have."""
    content = route.get("requestBody", {}).get("content", {}).get("application/json", {}).get("schema", {})
    named = next((each["$ref"] for each in [content, *content.get("anyOf", ())] if "$ref" in each), "")
    if not named:
        return ""
    schema = described["components"]["schemas"][named.rpartition("/")[2]]
    names = [f"`{name}`" + ("" if name in schema.get("required", ()) else "?") for name in schema["properties"]]
    return f"Body: {', '.join(names)}. {' '.join(schema.get('description', '').split())}"


def settings() -> str:
    rows = []
    for name, field in Settings.model_fields.items():
        default = DEFAULTS.get(name) or f"`{_number(field.default)!r}`"
        rows.append(f"| `harness_{field.alias or name}` | {default} | {field.description} |")
    return f"""# Settings

In `celeryconfig.py`, or as keywords of `Harness(app, …)` without the prefix `harness_`. Times are in seconds. How
Celery finds them, also under a namespace, is told in [Adopt it](../howto/adopt.md#where-settings-stand).

| setting | default | meaning |
|---|---|---|
{_lines(rows)}

In the environment, and stronger than the configuration: `HARNESS_DATABASE_URL`, and Celery's own `CELERY_BROKER_URL`.
An unknown `harness_…` setting is an error at the start of a worker, with the list of the known ones.
"""


def _number(value: Any) -> Any:
    return int(value) if isinstance(value, float) and value.is_integer() else value


def cli() -> str:
    parts = []
    for path, command in _commands(commands, "harness"):
        context = click.Context(command, info_name=f"celery -A yourapp {path}", terminal_width=WIDTH)
        parts.append(f"## {path}\n\n```text\n{command.get_help(context)}\n```\n")
    return f"""# Commands

`celery -A yourapp harness …`: the text below is what `--help` prints. Text is for people; where a machine reads, there
is `--json`. Errors go to standard error.

A key of `--json` means the same in every command:

| key | meaning |
|---|---|
{_lines([f"| `{key}` | {meaning} |" for key, meaning in JSON_KEYS.items()])}

Times are in ISO 8601, ages and delays in seconds.

{_lines(parts)}"""


def _commands(command: click.Command, path: str) -> Iterator[tuple[str, click.Command]]:
    yield path, command
    if isinstance(command, click.Group):
        for name, inner in command.commands.items():
            yield from _commands(inner, f"{path} {name}")


def tables() -> str:
    found = tables_of("core")
    parts = [_table(getattr(found, name), text) for name, text in TABLES.items()]
    return f"""# Tables

In the PostgreSQL schema `harness_schema`, by default `core`. `celery -A yourapp harness migrate` makes them. Read them
as you like; write them through the commands only, which lock in the right order and keep the audit log.

{_lines(parts)}
## Migrations

| revision | change | locks that workers wait for |
|---|---|---|
{_lines([_migration(file) for file in sorted(scripts().glob("versions/[0-9]*.py"))])}
"""


def _migration(file: Path) -> str:
    docstring = ast.get_docstring(ast.parse(file.read_text(encoding="utf-8"))) or ""
    paragraphs = [" ".join(paragraph.split()) for paragraph in docstring.split("\n\n")]
    [locks] = [paragraph.removeprefix("Locks: ") for paragraph in paragraphs if paragraph.startswith("Locks: ")]
    return f"| {file.name[:4]} | {paragraphs[0]} | {locks} |"


def _table(table: Table, text: str) -> str:
    rows = []
    for column in table.columns:
        kind = column.type.compile(DIALECT).lower()
        rows.append(f"| `{column.name}` | {kind} | {_default(column)} | {MEANINGS[f'{table.name}.{column.name}']} |")
    return f"""## {table.name}

{text}

| column | type | if not given | meaning |
|---|---|---|---|
{_lines(rows)}

{_lines(_rules(table))}
"""


def _default(column: Column[Any]) -> str:
    if column.identity is not None:
        return "the next number"
    if column.server_default is not None:
        return f"`{column.server_default.arg}`"  # type: ignore[attr-defined]
    return "NULL" if column.nullable else "must be given"


def _rules(table: Table) -> list[str]:
    rules = [f"- Primary key: {_names(table.primary_key)}."]
    for constraint in sorted(table.constraints, key=lambda c: str(c.name)):
        if isinstance(constraint, UniqueConstraint):
            rules.append(f"- Unique: {_names(constraint)}.")
        if isinstance(constraint, CheckConstraint):
            rules.append(f"- Check: `{constraint.sqltext}`.")
    for index in sorted(table.indexes, key=lambda i: str(i.name)):
        sql = str(CreateIndex(index).compile(dialect=DIALECT))
        rules.append(f"- Index: `{' '.join(sql.split())}`.")
    return rules


def _names(constraint: Any) -> str:
    return ", ".join(f"`{column.name}`" for column in constraint.columns)


def reasons() -> str:
    rows = [f"| `{name}` | {text} |" for name, text in _documented(Reason)]
    return f"""# Reasons

Why a job is dead: `dead_letters.reason`, `--reason` of the commands, the tag `reason` in Sentry. The set is closed: a
value is never renamed, for it is stored. What to do about each stands in the
[runbook](../howto/runbook.md#decide-by-the-reason).

| reason | meaning |
|---|---|
{_lines(rows)}
"""


def _documented(kind: type[Any]) -> Iterator[tuple[str, str]]:
    """The values of an enum with the text below each."""
    body = ast.parse(inspect.getsource(kind)).body[0].body  # type: ignore[attr-defined]
    for value, text in pairwise(body):
        if isinstance(value, ast.Assign) and isinstance(text, ast.Expr):
            yield value.targets[0].id, " ".join(text.value.value.split())  # type: ignore[attr-defined]


def log_lines() -> str:
    parts = []
    for event, (name, level) in log._NAMES.items():
        names = [field.name for field in fields(event)]
        told = ", ".join(f"`{name}`" for name in names if name not in log._LEFT_OUT)
        left_out = ", ".join(f"`{name}`" for name in names if name in log._LEFT_OUT)
        more = f" Only the event itself has {left_out}." if left_out else ""
        level_name = {20: "INFO", 30: "WARNING", 40: "ERROR"}[level]
        text = " ".join((event.__doc__ or "").split())
        parts.append(f"## {name}\n\n{level_name}, `{event.__name__}`. {text}\n\nFields: {told}.{more}\n")
    return f"""# Events and log lines

{inspect.getdoc(events)}

Each event is one line of the logger `harness.events`: its name, then `key=value`, never a payload. The same fields
stand in the record's attribute `harness` (a dict), for a JSON formatter. The loggers `harness` and `harness.events` are
the only ones of the package; `harness` has warnings, such as `database away`.

```text
completed job_id=order-1 task=shop.credit attempt=1 correlation_id=order-1 service=shop consumer=… seconds=0.004
```

Code of your own listens with `harness.events.subscribe(function)`; see [alerts](../howto/alerts.md).

{_lines(parts)}"""


def metrics() -> str:
    def labels(figure: Figure) -> str:
        return ", ".join(f"`{label}`" for label in figure.labels)

    rows = [f"| `{one.name}` | {labels(one)} | {one.part and f'`{one.part}`'} | {one.text} |" for one in FIGURES]
    kinds = dict.fromkeys(metrics_port.HISTOGRAMS, "histogram")
    counted = [
        f"| `{one.name}` | {kinds.get(one.name, '')} | {labels(one)} | {one.text} |" for one in metrics_port.FIGURES
    ]
    return f"""# Metrics

What `celery -A yourapp harness metrics` writes. How to run it, and what to look at: [Metrics](../howto/metrics.md).

What ends in `_total` is a counter, everything else a gauge. Ages are in seconds, by the database's clock. The part is
what `harness_scrape_success` names: if it can't be read, its metrics are left out, so none of them is ever old. Each
job, reason, status, state, queue and source that the app knows reads 0 when there is nothing.

| metric | labels | part | meaning |
|---|---|---|---|
{_lines(rows)}

A consumer is a job: `service/task`, or what its `consumer=` says. Up to {MOST_OTHERS} that the app has no job for are
named, the rest is counted together as `{OTHERS}`.

## Of a worker

What each worker has counted since its start, at its `harness_metrics_port`. Sum it over the workers: `sum by (consumer,
outcome) (rate(harness_jobs_total[5m]))`. In OpenMetrics, the buckets of a job's histograms name a job as an example.
Replays and discards by a person are done by a command or the console, which are no workers: they are in the audit log.

| metric | | labels | meaning |
|---|---|---|---|
{_lines(counted)}
"""


def _lines(parts: list[str]) -> str:
    return "\n".join(parts)


if __name__ == "__main__":
    for name, text in pages().items():
        (PAGES / name).write_text(text, encoding="utf-8")
