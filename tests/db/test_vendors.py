"""`check` and `migrate` name a database that only resembles PostgreSQL. Each is imitated by its catalog's signs."""

from contextlib import closing

import pytest
from sqlalchemy import create_engine

from harness.db.vendors import find_unsupported
from tests.ops.cli.conftest import Shell
from tests.rigs.servers import run_sql

VERSION = """ALTER FUNCTION pg_catalog.version() RENAME TO real_version;
    CREATE FUNCTION pg_catalog.version() RETURNS text LANGUAGE sql AS $$SELECT '{}'$$"""
PRODUCTS = {
    "CockroachDB": VERSION.format("CockroachDB CCL v24.1.0 (x86_64-pc-linux-gnu)"),
    "YugabyteDB": VERSION.format("PostgreSQL 15.2-YB-2.25.1.0-b0 on x86_64-pc-linux-gnu"),
    "Aurora DSQL": "CREATE SCHEMA sys; CREATE FUNCTION sys.dsql_major_version() RETURNS int RETURN 1",
}


def find(shell, name):
    findings = shell.json("check", code=None)["findings"]
    return [(each["verdict"], each["what"]) for each in findings if each["name"] == name]


@pytest.mark.parametrize("product", PRODUCTS)
def test_other_product_is_named_and_gets_no_tables(database, empty_database, product):
    run_sql(empty_database, PRODUCTS[product])
    with closing(Shell(empty_database)) as own, closing(Shell(database, once_databases=[empty_database])) as second:
        for shell in own, second:
            assert f"The database is {product}, which is not supported." in shell("migrate", code=1).stderr
        assert find(own, "database-product") == [("broken", f"The database is {product}.")]
        [(verdict, what)] = find(second, "once-databases")
        assert (verdict, product in what) == ("broken", True)
    assert run_sql(empty_database, "SELECT to_regnamespace('core')") == [(None,)]


def test_dsql_is_recognised_by_its_host_without_connecting():
    engine = create_engine("postgresql+psycopg2://abc.dsql.us-east-1.on.aws/postgres", creator=pytest.fail)
    assert find_unsupported(engine) == "Aurora DSQL"


@pytest.mark.parametrize(("row", "verdict"), [("'n', 's'", "ok"), ("'h', 's'", "warning"), ("'n', 't'", "warning")])
def test_citus_is_reported_only_with_distributed_tables(database, caplog, row, verdict):
    run_sql(database, f"CREATE TABLE pg_dist_partition (partmethod, repmodel) AS VALUES ({row})")
    with closing(Shell(database)) as shell:
        shell("migrate")
        assert ("Citus with distributed tables" in caplog.text) == (verdict == "warning")
        assert [found for found, _ in find(shell, "citus")] == [verdict]
