"""The manual's recipes for restricted roles work with the README's app."""

import re
import subprocess

import psycopg2
import pytest
from sqlalchemy import make_url

from harness.dev.postgres import find_binaries
from tests.db.setups.deployment import Shop, change_url, count, create_accounts
from tests.rigs.servers import run_sql
from tests.rigs.workers import ROOT, until


def log_in(url, role):
    return change_url(url, username=role, password=role)


def read_sql(page, containing):
    blocks = re.findall(r"```sql[^\n]*\n(.*?)```", (ROOT / "docs" / page).read_text(), re.DOTALL)
    [block] = [each for each in blocks if containing in each]
    return block


def grant(url, page, placeholder, role):
    run_sql(url, read_sql(page, f"TO {placeholder};").replace(f"TO {placeholder};", f"TO {role};"))
    return log_in(url, role)


def test_autoscaler_counts_the_job_of_an_sql_producer_and_cannot_read_it(create_role, database):
    producer = grant(database, "reference/tables.md", "shop", create_role())
    autoscaler = grant(database, "howto/deploy.md", "autoscaler", create_role())

    for _ in range(2):
        run_sql(producer, read_sql("reference/tables.md", "FROM core.enqueue("))

    assert run_sql(autoscaler, "SELECT core.queue_depth('shop', 'celery')") == [(1,)]
    with pytest.raises(psycopg2.errors.InsufficientPrivilege):
        run_sql(autoscaler, "SELECT body FROM core.inbox")


def test_worker_role_expires_audit_messages_with_the_printed_grants(create_role, database, tmp_path):
    role = create_role()
    create_accounts(database)
    shop = Shop("sessions", log_in(database, role), tmp_path, "keywords['audit_messages_ttl'] = '180d'")
    run_sql(database, shop.run(f"migrate --grants {role}").stdout)
    producer = grant(database, "reference/tables.md", "shop", create_role())
    run_sql(producer, "SELECT core.enqueue(service => 'shop', task => 'shop.credit', queue => 'shop', args => '[8]')")
    with shop.worker() as worker:
        until(lambda: count(database, "core.dead_letters WHERE reason = 'permanent'"))
        worker.stop()
    shop.run("dead-letters discard 1 --note obsolete")
    run_sql(database, "SET session_replication_role = replica; UPDATE core.audit_log SET at = at - interval '181 days'")
    assert count(database, "core.audit_messages") == 1

    shop.run("prune")

    assert count(database, "core.audit_messages") == 0


def test_printed_sql_creates_tables_that_a_new_owner_can_migrate(create_role, empty_database, tmp_path):
    first, second, worker = create_role(), create_role(), create_role()
    run_sql(empty_database, f"ALTER DATABASE {make_url(empty_database).database} OWNER TO {first}")
    shop = Shop("sessions", log_in(empty_database, worker), tmp_path)
    script = shop.run("migrate --sql --concurrently").stdout + shop.run(f"migrate --grants {worker}").stdout
    psql = [find_binaries(None) / "psql", "-qX", "-v", "ON_ERROR_STOP=1", log_in(empty_database, first)]
    subprocess.run(psql, input=script, text=True, check=True)

    run_sql(empty_database, f"REASSIGN OWNED BY {first} TO {second}")

    shop.run("migrate --down 0045 --yes", variable=log_in(empty_database, second))
    assert "0045 →" in shop.run("migrate", variable=log_in(empty_database, second)).stdout
    assert "up to date" in shop.run("migrate --check").stdout


def test_first_migrate_needs_no_grants_if_once_databases_lists_its_database(create_role, empty_database, tmp_path):
    shop = Shop("sessions", log_in(empty_database, create_role()), tmp_path, "keywords['once_databases'] = [url]")

    assert re.search("once_fences of .*: up to date", shop.run("migrate", variable=empty_database).stdout)
