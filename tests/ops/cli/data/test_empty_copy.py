"""`empty-copy` stops the work that a copy of a database would repeat."""

import pytest
from sqlalchemy import make_url

from tests.rigs.personal_data import fail
from tests.rigs.waiting_jobs import add, add_to_outbox


@pytest.fixture
def name(place):
    add(place, "retry", failure="transient")
    add_to_outbox(place, "mail")
    add_to_outbox(place, "theirs")
    place.run("UPDATE core.inbox SET service = 'web/outbox' WHERE id = (SELECT max(id) FROM core.inbox)")
    fail(place, "dead", None, "value")
    return make_url(place.url).database


def test_default_only_counts(place, shell, name):
    counts = shell.json("empty-copy", name)
    assert (counts["dry_run"], counts["waiting_tasks"], counts["replayable_dead_letters"]) == (True, 3, 1)
    assert place.one("SELECT count(*) FROM core.inbox") == 3


def test_copy_is_emptied_and_audited_and_keeps_its_fences(place, shell, name):
    fences = place.one("SELECT count(*) FROM core.processed_jobs")
    assert f"emptied {name}" in shell("empty-copy", name, "--yes", "--actor", "bob").stdout
    assert not any(count for kind, count in shell.json("empty-copy", name).items() if kind != "dry_run")
    assert place.one("SELECT count(*) FROM core.processed_jobs") == fences > 0
    assert place.one("SELECT count(*) FROM core.dead_letters WHERE resolved_at IS NULL") == 1
    assert (
        place.one("SELECT actor || (details ->> 'waiting_tasks') FROM core.audit_log WHERE action = 'emptied'")
        == "bob3"
    )


def test_another_databases_name_is_refused(place, shell, name):
    assert name in shell("empty-copy", "staging", "--yes", code=1).stderr
    assert place.one("SELECT count(*) FROM core.inbox") == 3


@pytest.mark.parametrize(
    "sign",
    [
        "core.feeds (service, token) VALUES ('web', 1)",
        "core.presence (service, role, name) VALUES ('web', 'relay', 'host')",
        "core.workers (service, run, status) VALUES ('web', 'run', '{}')",
    ],
)
def test_database_with_a_live_worker_is_refused(place, shell, name, sign):
    place.run(f"INSERT INTO {sign}")
    assert "processes of web" in " ".join(shell("empty-copy", name, "--yes", code=1).stderr.split())
    assert place.one("SELECT count(*) FROM core.inbox") == 3
