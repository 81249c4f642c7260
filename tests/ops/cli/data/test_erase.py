"""`erase` removes every copy of a job's or a tenant's data, and the audit log still verifies."""

import hashlib
import json
from contextlib import closing

import pytest
from sqlalchemy import make_url

from harness.arguments.message import job_key
from harness.failures.reasons import AFTER_COMMIT as SUFFIX
from harness.ops.letters.edit import edit
from harness.schema.migrations import grants
from tests.ops.cli.conftest import Shell
from tests.rigs.dead_letters import arrival, message
from tests.rigs.personal_data import fail, tables_with
from tests.rigs.waiting_jobs import add_to_outbox


def store_everywhere(place, job_id, tenant, value):
    fail(place, job_id, tenant, value)
    fail(place, f"{job_id}#{'0' * 16}{SUFFIX}", tenant, value)
    with place.database.begin() as session:
        edited = arrival(f"{job_id}~1", tenant=tenant, message=message(job_id, account=value))
        place.store.inbox.add(session, edited, delay=60)
    row = {"id": job_id, "tenant": tenant, "text": value, "bytes": value.encode()}
    key, own = "job_id, consumer, service", ":id, 'billing/pay', 'billing'"
    for statement in (
        f"received ({key}, task, source, body) VALUES ({own}, 'pay', 'hook', :bytes)",
        f"unique_jobs ({key}, name, tiebreak, sent_at) VALUES ({own}, :text, '', now())",
        f"once_fences ({key}, name, run) VALUES ({own}, :text, 1)",
        f"job_outcomes ({key}, task, tenant, result) VALUES ({own}, 'pay', :tenant, :bytes)",
        f"job_progress ({key}, task, tenant, run, worker, binding, attempt, message) "
        f"VALUES ({own}, 'pay', :tenant, 1, 'w', true, 1, :text)",
    ):
        place.run(f"INSERT INTO core.{statement}", **row)


@pytest.mark.parametrize("subject", [("--job-id", "a.1"), ("--tenant", "acme")])
def test_no_copy_remains_and_the_log_verifies(place, shell, subject):
    store_everywhere(place, "a.1", "acme", "erase-me")
    for job_id in ("b", "a.10", "ax1"):
        store_everywhere(place, job_id, "globex", "keep-me")
    shell("audit", "seal")
    everywhere, command = tables_with(place, "erase-me"), ("erase", *subject, "--reason", "request 17")
    assert len(everywhere) >= 8
    assert shell.json(*command, code=1).items() >= {"dead_letters": 2, "audit_messages": 2, "waiting": 1}.items()
    assert "--unfinished" in shell(*command, "--yes", code=1).stderr
    assert tables_with(place, "erase-me") == everywhere

    code = 4 if "--tenant" in subject else 0  # the other received messages might be this tenant's too
    assert shell.json(*command, "--unfinished", code=code)["dry_run"]
    assert shell.json(*command, "--yes", "--unfinished", code=code)["dead_letters"] == 3
    assert (tables_with(place, "erase-me"), tables_with(place, "keep-me")) == (set(), everywhere | {"cause_tenants"})
    assert place.one("SELECT count(*) FROM core.dead_letters") == 6
    assert place.state("a.1") == "dead"
    shell("audit", "seal")
    assert "no differences" in shell("audit", "verify").stdout
    assert shell.json("audit", "list", "--action", "erased")["audit"][-1]["note"] == "request 17"
    assert shell.json(*command, "--yes", code=code)["dead_letters"] == 0


def test_attachments_are_deleted_unless_another_job_needs_them(place, tmp_path):
    with closing(Shell(place.url, attach_store=f"file://{tmp_path}")) as shell:
        own, shared = (
            {
                "harness_attached": hashlib.sha256(b"x").hexdigest(),
                "size": 1,
                "url": shell.harness.attachments.put(b"x"),
            }
            for _ in range(2)
        )
        fail(place, "a", "acme", "x", report=own, logo=shared)
        fail(place, "b", "globex", "x", logo=shared)
        erased = shell.json("erase", "--job-id", "a", "--reason", "x", "--unfinished", "--yes", code=4)
    assert (erased["attachments"], shared["url"] in json.dumps(erased["remains"])) == (1, True)
    assert [f"file://{path}" for path in tmp_path.rglob("*.attached")] == [shared["url"]]


def test_retention_needs_its_grant_and_erases_only_old_messages(place, worker_role):
    for job_id in ("old", "new"):
        fail(place, job_id, None, f"{job_id}-value")
    place.run(
        "SET LOCAL session_replication_role = replica; "
        "UPDATE core.audit_log SET at = at - interval '31 days' WHERE job_id = 'old'"
    )
    role, url = worker_role
    with closing(Shell(url, audit_messages_ttl="30d")) as shell:
        shell("audit", "seal")
        assert "owns the tables" in shell("erase", "--tenant", "x", "--reason", "x", "--yes", code=1).stderr
        shell("prune", code=4)
        place.run(shell("migrate", "--grants", role).stdout)
        shell("prune")
        assert ["audit_messages" in tables_with(place, f"{age}-value") for age in ("old", "new")] == [False, True]
        assert "no differences" in shell("audit", "verify").stdout


@pytest.fixture
def worker_role(place):
    """Provide the name and URL of a role with the usual grants."""
    role = f"worker_{place.one('SELECT current_database()')}"
    place.run(f"CREATE ROLE {role} LOGIN PASSWORD 'dummy'; {'; '.join(grants('core', role))}")
    yield role, make_url(place.url).set(username=role, password="dummy").render_as_string(hide_password=False)
    place.run(f"DROP OWNED BY {role}; DROP ROLE {role}")


@pytest.mark.parametrize("task_id", ["mail-1", 'Zoë "1"'])
def test_outbox_message_is_erased_by_its_task_id(place, shell, task_id):
    for each in ("mail-10", 'Zoë "2"', task_id):
        add_to_outbox(place, each)
    shell("erase", "--job-id", task_id, "--reason", "x", "--unfinished", "--yes")
    assert {job["job_id"] for job in shell.json("inbox")["jobs"]} == {"mail-10", 'Zoë "2"'}
    assert tables_with(place, "kim") == {"inbox"}


def test_long_job_id_is_erased_under_its_stored_form(place, shell):
    fail(place, job_key("x" * 300, b""), None, "erase-me")
    shell("erase", "--job-id", "x" * 300, "--reason", "x", "--unfinished", "--yes")
    assert tables_with(place, "erase-me") == set()


@pytest.mark.parametrize("subject", [("--job-id", "a"), ("--tenant", "acme")])
def test_tracked_task_of_a_dead_worker_is_reported_as_remaining(place, shell, subject):
    place.run(
        "INSERT INTO core.tracked_runs (id, service, worker, task, job_id, queue, attempt, body, headers, properties, "
        "leased_until) VALUES ('r', 'billing', 'w', 'mail', 'a', 'q', 1, 'erase-me', :headers, '{}', now())",
        headers=b'{"harness_tenant":"acme"}',
    )
    assert "Erase again" in shell("erase", *subject, "--reason", "x", "--yes", code=4).stdout
    shell("erase", subject[0], "other", "--reason", "x", "--yes")


def succeed(place, job_id, value):
    """Write what a job that has succeeded leaves of `value`: a result and a `once()` name."""
    row = {"id": job_id, "text": value, "bytes": value.encode()}
    for statement in (
        "processed_jobs (job_id, consumer, state, result) VALUES (:id, 'billing/pay', 'done', :bytes)",
        "once_fences (job_id, consumer, service, name, run) VALUES (:id, 'billing/pay', 'billing', :text, 1)",
    ):
        place.run(f"INSERT INTO core.{statement}", **row)


def test_once_names_of_a_successful_job_with_status_are_erased_by_tenant(place, shell):
    for tenant, value in (("acme", "erase-me"), ("globex", "keep-me")):
        succeed(place, tenant, value)
        place.run(
            "INSERT INTO core.job_outcomes (job_id, consumer, service, task, tenant, done) "
            "VALUES (:tenant, 'billing/pay', 'billing', 'pay', :tenant, true)",
            tenant=tenant,
        )
    shell("erase", "--tenant", "acme", "--reason", "x", "--yes")
    assert (tables_with(place, "erase-me"), tables_with(place, "keep-me")) == (set(), {"processed_jobs", "once_fences"})


def test_once_names_of_another_tenants_job_with_the_same_id_stay(place, shell):
    succeed(place, "order-1", "erase-me")
    place.run(
        "INSERT INTO core.job_outcomes (job_id, consumer, service, task, tenant, done) "
        "VALUES ('order-1', 'billing/pay', 'billing', 'pay', 'acme', true); "
        "INSERT INTO core.processed_jobs (job_id, consumer, state) VALUES ('order-1', 'billing/ship', 'done'); "
        "INSERT INTO core.once_fences (job_id, consumer, service, name, run) "
        "VALUES ('order-1', 'billing/ship', 'billing', 'keep-me', 1)"
    )
    shell("erase", "--tenant", "acme", "--reason", "x", "--yes")
    assert (tables_with(place, "erase-me"), tables_with(place, "keep-me")) == (set(), {"once_fences"})


@pytest.mark.parametrize("subject", [("--job-id", "a"), ("--tenant", "acme")])
def test_edited_copy_that_has_succeeded_is_erased(place, shell, subject):
    copy = edit(shell.harness, fail(place, "a", "acme", "erase-me"), {"account": 8}, "kim", "a typo")
    place.run("DELETE FROM core.inbox; DELETE FROM core.processed_jobs WHERE job_id <> 'a'")
    succeed(place, copy, "erase-me")
    shell("erase", *subject, "--reason", "x", "--yes")
    assert tables_with(place, "erase-me") == set()
