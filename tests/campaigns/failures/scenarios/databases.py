"""Group 8: PostgreSQL is temporarily unavailable."""

from tests.campaigns.failures.case import Case, Send
from tests.campaigns.failures.rig import Rig
from tests.rigs.servers import run_sql

OUTAGE_SECONDS = 3.0
_KICK = (
    "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = current_database() "
    "AND usename LIKE 'role_%'"
)


def limit_connections(rig: Rig) -> None:
    run_sql(rig.database, f"ALTER ROLE {rig.role_name} CONNECTION LIMIT 0")
    rig.state.sql(_KICK)


def then_free_connections(rig: Rig) -> None:
    rig.wait(OUTAGE_SECONDS)
    run_sql(rig.database, f"ALTER ROLE {rig.role_name} CONNECTION LIMIT -1")


def read_only(rig: Rig) -> None:
    run_sql(rig.database, f"ALTER ROLE {rig.role_name} SET default_transaction_read_only = on")
    rig.state.sql(_KICK)


def then_writable(rig: Rig) -> None:
    rig.wait(OUTAGE_SECONDS)
    run_sql(rig.database, f"ALTER ROLE {rig.role_name} RESET default_transaction_read_only")
    rig.state.sql(_KICK)


def full(table: str):
    """Make every write to `table` fail with PostgreSQL's disk_full error."""

    def fill(rig: Rig) -> None:
        rig.state.sql(
            "CREATE OR REPLACE FUNCTION full_disk() RETURNS trigger LANGUAGE plpgsql AS "
            "$$ BEGIN RAISE EXCEPTION 'could not extend file: No space left on device' USING ERRCODE = '53100'; END $$"
        )
        rig.state.sql(f"CREATE TRIGGER full_disk BEFORE INSERT OR UPDATE ON {table} EXECUTE FUNCTION full_disk()")
        rig.extra["table"] = table

    return fill


def then_space(rig: Rig) -> None:
    rig.wait(OUTAGE_SECONDS)
    make_space(rig)


def make_space(rig: Rig) -> None:
    rig.state.sql(f"DROP TRIGGER IF EXISTS full_disk ON {rig.extra['table']}")


def limit(setting: str, value: str):
    def set_it(rig: Rig) -> None:
        run_sql(rig.database, f"ALTER ROLE {rig.role_name} SET {setting} = '{value}'")
        rig.state.sql(_KICK)
        rig.extra["setting"] = setting

    return set_it


def no_limit(rig: Rig) -> None:
    run_sql(rig.database, f"ALTER ROLE {rig.role_name} RESET {rig.extra['setting']}")
    rig.state.sql(_KICK)


def kick(rig: Rig) -> None:
    rig.wait_until_running()
    rig.state.sql(_KICK)


def restart(rig: Rig) -> None:
    assert rig.postgres is not None
    rig.wait_until_running()
    rig.main(rig.postgres.restart)


def crash(rig: Rig) -> None:
    assert rig.postgres is not None
    rig.wait_until_running()
    rig.postgres.kill()
    rig.wait(1)
    rig.main(rig.postgres.start)


def locked(rig: Rig) -> None:
    """Lock the whole table for a while, as a migration would."""
    rig.state.sql(
        "DO $$ BEGIN LOCK TABLE ledger IN ACCESS EXCLUSIVE MODE; PERFORM pg_sleep(4); END $$",
    )


def pairs(rig: Rig) -> None:
    rig.state.sql("CREATE TABLE IF NOT EXISTS pairs AS SELECT id, 0 AS n FROM generate_series(1, 2) id")
    rig.state.sql("GRANT ALL ON pairs TO PUBLIC")


def _crossing(first: int, second: int) -> Send:
    """Build jobs that lock two rows in the given order."""
    steps = f"UPDATE pairs SET n = n + 1 WHERE id = {first}; PERFORM pg_sleep(1); UPDATE pairs SET n = n + 1 WHERE id"
    return Send("sql", {"statement": f"DO $$ BEGIN {steps} = {second}; END $$"}, 2)


_SLOW = [Send("credit", {"pause": 1.0})]

CASES = [
    Case(
        "no connection left",
        8,
        "the role's connection limit is reached for 3 s",
        before=limit_connections,
        inject=then_free_connections,
        after=then_free_connections,
    ),
    Case(
        "read-only standby",
        8,
        "every transaction is read-only for 3 s",
        before=read_only,
        inject=then_writable,
        after=then_writable,
    ),
    Case(
        "disk full in the handler",
        8,
        "the handler's INSERT fails with 53100 for 3 s",
        before=full("ledger"),
        inject=then_space,
        after=make_space,
    ),
    Case(
        "disk full at the fence",
        8,
        "INSERT of the fence fails with 53100 for 3 s",
        before=full("core.processed_jobs"),
        inject=then_space,
        after=make_space,
    ),
    Case(
        "disk full at the verdict",
        8,
        "INSERT of the dead letter fails with 53100 for 3 s",
        [Send("raises", {"what": "reject"})],
        0,
        {"permanent": 1},
        before=full("core.dead_letters"),
        inject=then_space,
        after=make_space,
    ),
    Case(
        "disk full at a dead child's record",
        8,
        "recording a crash fails with 53100 for 3 s",
        [Send("dies", {"how": "kill"})],
        0,
        {"crashed": 1},
        before=full("core.dead_letters"),
        inject=then_space,
        after=make_space,
    ),
    Case(
        "disk full at the audit log",
        8,
        "INSERT into the audit log fails with 53100 for 3 s",
        [Send("raises", {"what": "reject"})],
        0,
        {"permanent": 1},
        before=full("core.audit_log"),
        inject=then_space,
        after=make_space,
    ),
    Case(
        "statement_timeout",
        8,
        "the handler's statement takes longer than the role's statement_timeout",
        [Send("sql", {"statement": "SELECT pg_sleep(5)"})],
        0,
        {"exhausted": 1},
        before=limit("statement_timeout", "700ms"),
        after=no_limit,
    ),
    Case(
        "idle_in_transaction_session_timeout",
        8,
        "the handler is idle for longer than the role's limit, each time",
        [Send("sql", {"statement": "SELECT 1", "pause": 2})],
        before=limit("idle_in_transaction_session_timeout", "500ms"),
        after=no_limit,
        settings={"harness_max_deliveries": 3},
        seconds=60,
    ),
    Case(
        "connection ended in the work",
        8,
        "pg_terminate_backend on every connection during a job",
        _SLOW,
        inject=kick,
    ),
    Case(
        "deadlock",
        8,
        "jobs lock the same two rows in opposite order",
        [_crossing(1, 2), _crossing(2, 1)],
        4,
        before=pairs,
    ),
    Case(
        "serialization failure",
        8,
        "40001 in the handler each time",
        [Send("sql", {"statement": "DO $$ BEGIN RAISE EXCEPTION 'x' USING ERRCODE = '40001'; END $$"})],
        0,
        {"exhausted": 1},
    ),
    Case(
        "table locked by a migration", 8, "ACCESS EXCLUSIVE on the handler's table for 4 s", before=None, inject=locked
    ),
    Case(
        "PostgreSQL restarted",
        8,
        "graceful restart during a job",
        _SLOW,
        inject=restart,
        own=frozenset({"database"}),
        seconds=60,
    ),
    Case(
        "PostgreSQL crashed",
        8,
        "SIGKILL during a job",
        _SLOW,
        inject=crash,
        own=frozenset({"database"}),
        seconds=60,
    ),
]
