"""The audit log's copy of a dead letter expires with it, unless it was stored earlier or the setting says otherwise."""

from contextlib import closing
from uuid import uuid4

import pytest
from sqlalchemy import make_url

from harness.schema import migrations
from tests.compat.migration.releases import writable_by_current_code
from tests.ops.cli.conftest import Shell
from tests.rigs.dead_letters import SERVICE, Place
from tests.rigs.servers import run_sql

KEPT = "SELECT a.job_id FROM core.audit_messages JOIN core.audit_log a ON a.id = audit_id ORDER BY 1"


def add_dead_letter(place, job_id):
    letter_id = place.dead(job_id)
    with place.database.begin() as session:
        entry = {"actor": "worker", "action": "dead_lettered", "letter_id": letter_id, "job_id": job_id}
        place.store.audit.write(session, service=SERVICE, **entry)
    return letter_id


@pytest.fixture
def upgraded(create_tables, empty_database):
    """A database with an open dead letter, and one from before and after the upgrade that were discarded long ago."""
    create_tables("0052")
    place = Place(empty_database)
    with writable_by_current_code(empty_database):
        letters = [add_dead_letter(place, "earlier")]
    migrations.upgrade(empty_database)
    letters.append(add_dead_letter(place, "later"))
    add_dead_letter(place, "open")
    with closing(Shell(empty_database)) as shell:
        shell("dead-letters", "discard", *map(str, letters), "--note", "obsolete")
    place.run("UPDATE core.dead_letters SET resolved_at = resolved_at - interval '400 days'")
    place.database.dispose()
    return empty_database


@pytest.fixture
def worker_url(upgraded):
    """The URL of a role with a worker's grants."""
    role = f"worker_{uuid4().hex[:12]}"
    run_sql(upgraded, f"CREATE ROLE {role} LOGIN PASSWORD 'x'; {'; '.join(migrations.grants('core', role))}")
    yield make_url(upgraded).set(username=role, password="x").render_as_string(hide_password=False)
    run_sql(upgraded, f"DROP OWNED BY {role}; DROP ROLE {role}")


def prune(url, **settings):
    with closing(Shell(url, **settings)) as shell:
        shell("audit", "seal")
        assert shell.json("prune") == {"fences": 0, "dead_letters": 2, "failed": 0}
        assert shell.json("audit", "verify")["differences"] == 0
    return [job_id for (job_id,) in run_sql(url, KEPT)]


def test_copy_expires_with_its_dead_letter_unless_it_was_stored_before_the_upgrade(upgraded):
    assert prune(upgraded) == ["earlier", "open"]


@pytest.mark.parametrize("ttl", [None, "30d"])
def test_setting_keeps_the_copy(upgraded, ttl):
    assert prune(upgraded, audit_messages_ttl=ttl) == ["earlier", "later", "open"]


def test_role_that_may_only_read_the_copies_expires_them(upgraded, worker_url):
    assert prune(worker_url) == ["earlier", "open"]


def test_role_cannot_erase_the_copy_of_a_dead_letter_that_exists(upgraded, worker_url):
    run_sql(
        worker_url,
        """INSERT INTO core.audit_log (service, actor, action, letter_id, details)
        SELECT service, 'x', 'erased', letter_id, jsonb_build_object('audit_id', id) FROM core.audit_log""",
    )
    assert len(run_sql(upgraded, KEPT)) == 3
