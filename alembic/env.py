"""The Alembic environment, used by `harness.schema.migrations` and by the `alembic` command during development.

The command reads the settings in celeryconfig.py. HARNESS_DATABASE_URL and HARNESS_SCHEMA override them.
"""

import logging.config
import os
import sys
from contextlib import closing
from importlib.util import find_spec
from pathlib import Path

from celery import Celery
from sqlalchemy import Connection, Index, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.schema import CreateIndex

from alembic import context
from harness import Harness
from harness.core.errors import ConfigError, NoDatabase
from harness.db.errors import first_line
from harness.schema.tables import check_schema_name, tables_of
from harness.settings import read_settings

config = context.config


def is_unchanged(connection: Connection, index: Index) -> bool:
    """Ask PostgreSQL whether an index is as declared. Alembic compares the text of expressions, which is respelt."""
    assert index.table is not None
    table = index.table.fullname
    create = str(CreateIndex(index).compile(connection)).replace(f" ON {table} ", " ON pg_temp.declared ", 1)
    describe = text(r"SELECT regexp_replace(pg_get_indexdef(to_regclass(:name)), ' ON \S+', '')")
    with connection.begin_nested() as savepoint:
        connection.exec_driver_sql(f"CREATE TEMPORARY TABLE declared (LIKE {table}); {create}")
        declared = connection.scalar(describe, {"name": f"pg_temp.{index.name}"})
        savepoint.rollback()
    return bool(declared == connection.scalar(describe, {"name": f"{index.table.schema}.{index.name}"}))


def run(connection: Connection, schema: str) -> None:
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
        include_object=lambda item, name, kind, reflected, existing: (
            not (isinstance(item, Index) and existing is not None and is_unchanged(connection, item))
        ),
    )
    with context.begin_transaction():
        context.run_migrations()


def write(schema: str) -> None:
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


def load_app() -> Celery:
    """Return an app with the celeryconfig.py of the current folder, or else the one beside alembic.ini."""
    app = Celery("harness", set_as_current=False)
    sys.path[:0] = [os.getcwd(), str(Path(config.config_file_name or "alembic.ini").absolute().parent)]
    if find_spec("celeryconfig"):
        app.config_from_object("celeryconfig")
    return app


def run_command() -> None:
    """Serve the `alembic` command, which stops with one sentence if it cannot use the database."""
    if config.config_file_name and config.file_config.has_section("loggers"):
        logging.config.fileConfig(config.config_file_name, disable_existing_loggers=False)
    overrides = {"schema": name} if (name := os.environ.get("HARNESS_SCHEMA")) else {}
    try:
        if context.is_offline_mode():
            write(read_settings(load_app(), overrides, enabled=False).schema_name)
            return
        with closing(Harness(load_app(), **overrides)) as harness, harness.database.engine.begin() as connection:
            run(connection, harness.settings.schema_name)
    except NoDatabase:
        sys.exit("Set harness_database_url in celeryconfig.py, or HARNESS_DATABASE_URL, to a PostgreSQL URL.")
    except ConfigError as error:
        sys.exit(" ".join(str(error).split()))
    except DBAPIError as error:
        if error.statement is not None:  # a migration has failed, and its author needs the traceback
            raise
        sys.exit(f"Cannot connect to PostgreSQL: {first_line(error)}")


if "connection" in config.attributes:
    run(config.attributes["connection"], check_schema_name(config.attributes.get("schema") or "core"))
elif "schema" in config.attributes and context.is_offline_mode():
    write(check_schema_name(config.attributes["schema"]))
else:
    run_command()
