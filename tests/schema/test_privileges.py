"""When PostgreSQL denies a migration, the printed advice lets the next one succeed."""

import os
import re
from uuid import uuid4

import pytest
from sqlalchemy import make_url

from harness.schema.migrations import current_revision, upgrade
from harness.schema.revisions import newest_revision, revisions
from tests.rigs.forked import celery
from tests.rigs.servers import run_sql
from tests.rigs.workers import ROOT


@pytest.fixture
def role(empty_database):
    name = f"Shop-{uuid4().hex}"
    run_sql(empty_database, f"CREATE ROLE \"{name}\" LOGIN PASSWORD 'dummy'")
    yield name
    run_sql(empty_database, f'DROP OWNED BY "{name}" CASCADE; DROP ROLE "{name}"')


def migrate(database, role):
    url = make_url(database).set(username=role, password="dummy").render_as_string(hide_password=False)
    environment = os.environ | {"HARNESS_DATABASE_URL": url, "CELERY_BROKER_URL": "memory://"}
    return celery(["-A", "examples.github_ledger.app", "harness", "migrate"], environment, ROOT)


@pytest.mark.parametrize("target", ["DATABASE", "SCHEMA"])
def test_advised_grant_allows_the_first_migration(empty_database, role, target):
    if target == "SCHEMA":
        run_sql(empty_database, "CREATE SCHEMA core")
    denied = migrate(empty_database, role)
    assert denied.returncode == 1
    [grant] = re.findall(f"GRANT .*CREATE ON {target} .*", denied.stderr)
    run_sql(empty_database, grant)
    allowed = migrate(empty_database, role)
    assert allowed.returncode == 0, allowed.stderr
    assert current_revision(empty_database) == newest_revision()


def test_role_of_the_workers_is_told_to_migrate_as_the_owner(empty_database, role):
    upgrade(empty_database, revision=revisions()[0])
    run_sql(empty_database, f'GRANT pg_read_all_data TO "{role}"')
    assert f"Migrate as {make_url(empty_database).username}, which owns" in migrate(empty_database, role).stderr
