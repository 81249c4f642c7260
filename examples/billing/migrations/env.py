"""Migrate the service's own tables. `celery -A billing.app harness migrate` does those of the harness."""

from alembic import context
from sqlalchemy import NullPool, create_engine

from billing.app import url
from billing.models import Base

with create_engine(url.set(drivername="postgresql+psycopg2"), poolclass=NullPool).connect() as connection:
    context.configure(connection, target_metadata=Base.metadata)
    with context.begin_transaction():
        context.run_migrations()
