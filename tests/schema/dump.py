"""Regenerate `harness/schema/sql/schema.sql` from the migrations: `make schema`."""

import re
import runpy
import subprocess
import tempfile
from pathlib import Path

from harness.dev.postgres import Postgres, find_binaries
from harness.schema.migrations import upgrade
from tests.rigs.workers import ROOT

SQL = ROOT / "harness" / "schema" / "sql"
HEADER = """\
-- The whole schema, as the migrations leave it. `make schema` generates this file: do not edit it.
-- It is for reading. Create and upgrade a database with `celery -A yourapp harness migrate`.
-- The descriptions of the tables and columns come from docs/make/columns.py.

SET check_function_bodies = false;

"""
#: pg_dump's own settings, comments and psql commands, which vary with its version.
_NOISE = re.compile(r"^(--( Name: .*| PostgreSQL .*| Dumped .*)?|\\.*|SET \w+ = .*;|SELECT pg_catalog\..*;)\n", re.M)
_TABLE = re.compile(r"^(-- .*\n)?CREATE TABLE core\.(?P<name>\w+) \(\n(?P<body>(?: .*\n)+)\)", re.M)


def dump(url):
    program = find_binaries(None) / "pg_dump"
    command = [program, "--schema-only", "--no-owner", "--schema=core", url]
    text = subprocess.run(command, check=True, capture_output=True, text=True).stdout
    return HEADER + re.sub(r"\n{3,}", "\n\n", _NOISE.sub("", text)).strip() + "\n"


def describe(sql):
    """Add a comment to each table and column of a dump, or replace the one that it has."""
    source = runpy.run_path(str(ROOT / "docs" / "make" / "columns.py"))

    def describe_table(found):
        table = found["name"]
        if table not in source["TABLES"]:
            return found[0]
        lines = [_comment(source["TABLES"][table]), f"CREATE TABLE core.{table} ("]
        for line in found["body"].splitlines():
            definition = line.partition("  -- ")[0]
            column = definition.split()[0].strip('"')
            meaning = source["MEANINGS"].get(f"{table}.{column}")
            lines.append(f"{definition}  {_comment(meaning)}" if meaning else definition)
        return "\n".join([*lines, ")"])

    return _TABLE.sub(describe_table, sql)


def _comment(markdown):
    return "-- " + re.sub(r"\[([^]]+)\]\([^)]+\)", r"\1", markdown)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder, Postgres(Path(folder) / "postgres", fsync=False) as postgres:
        upgrade(postgres.url)
        (SQL / "schema.sql").write_text(describe(dump(postgres.url)))
