"""The lookup of what a schema offers."""

from collections.abc import Iterator
from types import SimpleNamespace
from uuid import uuid4

import pytest
from sqlalchemy import text

from harness.db.dbapi.direct import DirectSql
from harness.schema import capabilities
from harness.schema.capabilities import MissingMigration, has, require
from harness.schema.migrations import upgrade
from harness.schema.tables import tables_of
from tests.rigs.dead_letters import Place

TABLES = tables_of("core")
NEWER = [TABLES.pauses, "core.claim_job()", "core.dead_letters_search_idx"]


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(capabilities, "time", SimpleNamespace(monotonic=lambda: clock.now))
    return clock


@pytest.fixture
def role(place: Place) -> Iterator[str]:
    name = f"app_{uuid4().hex}"
    place.run(f"CREATE ROLE {name}; GRANT USAGE ON SCHEMA core TO {name}; GRANT SELECT ON core.pauses TO {name}")
    yield name
    place.run(f"DROP OWNED BY {name}; DROP ROLE {name}")


def test_migration_is_noticed_on_an_open_connection(empty_database: str) -> None:
    upgrade(empty_database, revision="0005")
    place = Place(empty_database)
    try:
        with place.database.begin() as session:
            assert [has(session, what) for what in NEWER] == [False] * 3
            with pytest.raises(MissingMigration, match=r"^pause needs core\.pauses, .* harness migrate$"):
                require(session, TABLES.pauses, "UPDATE", feature="pause")
        upgrade(empty_database)
        with place.database.begin() as session:
            require(session, TABLES.pauses, "UPDATE", feature="pause")
            assert [has(session, what) for what in NEWER] == [True] * 3
    finally:
        place.database.dispose()


def test_role_needs_every_privilege(place: Place, role: str) -> None:
    place.run("REVOKE EXECUTE ON FUNCTION core.claim_job FROM PUBLIC")
    with place.database.begin() as session:
        session.execute(text(f"SET LOCAL ROLE {role}"))
        assert (has(session, TABLES.pauses, "SELECT"), has(session, TABLES.pauses, "SELECT, UPDATE")) == (True, False)
        assert (has(session, "core.claim_job()"), has(session, "core.claim_job()", "EXECUTE")) == (True, False)
        with pytest.raises(MissingMigration, match=r"needs UPDATE on core\.pauses.*--grants"):
            require(session, TABLES.pauses, "UPDATE", feature="pause")


def test_per_job_lookups_cost_no_round_trip(place: Place, clock: SimpleNamespace, monkeypatch) -> None:
    with place.database.begin() as session:
        assert has(session, TABLES.pauses, per_job=True)
        assert not has(session, "core.later", per_job=True)
        session.execute(text("CREATE TABLE core.later ()"))
        with monkeypatch.context() as patch:
            patch.delattr(DirectSql, "first_row")
            assert not has(session, "core.later", per_job=True)
            clock.now += 3600
            assert has(session, TABLES.pauses, per_job=True)
        assert has(session, "core.later", per_job=True)


def test_downgrade_is_noticed_after_a_minute(place: Place, clock: SimpleNamespace) -> None:
    with place.database.begin() as session:
        assert has(session, TABLES.pauses)
        session.execute(text("DROP TABLE core.pauses"))
        clock.now += 60
        assert not has(session, TABLES.pauses)
