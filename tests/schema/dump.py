"""Regenerate `harness/schema/sql/schema.sql` from the migrations: `make schema`."""

import re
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

SET check_function_bodies = false;

"""
#: pg_dump's own settings, comments and psql commands, which vary with its version.
_NOISE = re.compile(r"^(--( Name: .*| PostgreSQL .*| Dumped .*)?|\\.*|SET \w+ = .*;|SELECT pg_catalog\..*;)\n", re.M)


def dump(url):
    program = find_binaries(None) / "pg_dump"
    command = [program, "--schema-only", "--no-owner", "--schema=core", url]
    text = subprocess.run(command, check=True, capture_output=True, text=True).stdout
    return HEADER + re.sub(r"\n{3,}", "\n\n", _NOISE.sub("", text)).strip() + "\n"


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder, Postgres(Path(folder) / "postgres", fsync=False) as postgres:
        upgrade(postgres.url)
        (SQL / "schema.sql").write_text(dump(postgres.url))
