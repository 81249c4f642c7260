"""The files in `harness/schema/sql` describe a migrated database."""

import re

import pytest

from harness.schema.revisions import revisions, scripts
from tests.compat.migration.releases import RELEASED
from tests.rigs.servers import run_sql
from tests.schema.dump import SQL, dump

SOURCES = sorted((SQL / "functions").glob("*.sql"))
FUNCTIONS = (
    "SELECT proname, pg_get_functiondef(oid) FROM pg_proc WHERE pronamespace = 'core'::regnamespace ORDER BY 1, 2"
)


def strip_layout(sql):
    """Remove the layout and comments, which a source file may improve."""
    words = re.sub(r"(^|\s)-- .*", " ", sql).replace('"core".', "core.").split()
    return " ".join(words).replace("( ", "(").replace(" )", ")")


def read_functions(url):
    return [(name, strip_layout(text)) for name, text in run_sql(url, FUNCTIONS)]


def test_every_function_has_a_source_file(database):
    assert {name for name, _ in read_functions(database)} == {file.stem for file in SOURCES}


def test_source_files_change_no_migrated_function(database):
    migrated = read_functions(database)
    for file in SOURCES:
        assert re.search(rf"^CREATE OR REPLACE FUNCTION core\.{file.stem}\(", file.read_text(), re.MULTILINE)
        run_sql(database, file.read_text())
    assert read_functions(database) == migrated


def test_schema_file_is_current(database, empty_database):
    run_sql(empty_database, (SQL / "schema.sql").read_text())
    # Loading a dump regroups some conditions, so the migrated schema is loaded from one too.
    migrated = dump(database)
    run_sql(database, f"DROP SCHEMA core CASCADE; {migrated}")
    assert dump(empty_database) == dump(database), "Run `make schema`."


@pytest.mark.parametrize("revision", [each for each in revisions() if each >= RELEASED["f9263c57"].revision])
def test_new_migrations_contain_literal_sql(revision):
    [file] = (scripts() / "versions").glob(f"{revision}_*.py")
    upgrade = file.read_text().partition("def downgrade")[0]
    is_derived = bool(re.search(r"pg_get_functiondef|get_revision|schema/sql|read_text", upgrade))
    # The last migration that derived a function from another shows that the search finds one.
    assert is_derived == (revision == "0044")
