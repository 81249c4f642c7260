"""The Alembic environment, used by `harness.schema.migrations` and by the `alembic` command during development.

The command reads the database from HARNESS_DATABASE_URL and the schema from HARNESS_SCHEMA (default `core`).
"""

import os

from sqlalchemy import Connection, text

from alembic import context
from harness.db.database import Database
from harness.schema.tables import check_schema_name, tables_of

config = context.config
schema = check_schema_name(config.attributes.get("schema") or os.environ.get("HARNESS_SCHEMA", "core"))


def run(connection: Connection) -> None:
    # CREATE SCHEMA IF NOT EXISTS requires the CREATE privilege even if the schema exists.
    if connection.execute(text("SELECT to_regnamespace(:name) IS NULL"), {"name": schema}).scalar_one():
        connection.execute(text(f'CREATE SCHEMA IF NOT EXISTS "{schema}"'))
    context.configure(
        connection=connection,
        target_metadata=tables_of(schema).metadata,
        version_table="harness_version",
        version_table_schema=schema,
        include_schemas=True,
        include_name=lambda name, kind, parents: kind != "schema" or name == schema,
    )
    with context.begin_transaction():
        context.run_migrations()


def write() -> None:
    """Emit the migrations as an SQL script, with the same lock timeout as an online run."""
    context.configure(
        dialect_name="postgresql",
        dialect_opts={"paramstyle": "named"},  # psycopg2's style would double each % in a function body
        version_table="harness_version",
        version_table_schema=schema,
        literal_binds=True,
        transaction_per_migration=True,
    )
    context.execute(f"SET lock_timeout = {config.attributes.get('lock_timeout', 3000)}")
    if config.attributes.get("from_base", True):
        context.execute(f'CREATE SCHEMA IF NOT EXISTS "{schema}"')
    with context.begin_transaction():
        context.run_migrations()


if context.is_offline_mode():
    write()
else:
    given = config.attributes.get("connection")
    if given is not None:
        run(given)
    else:
        with Database(os.environ["HARNESS_DATABASE_URL"]).engine.begin() as opened:
            run(opened)
