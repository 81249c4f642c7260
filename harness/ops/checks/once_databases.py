"""Check the databases in `once_databases`."""

from collections.abc import Iterator
from dataclasses import replace

from harness.db.vendors import require_postgresql
from harness.features.once.api import get_once_databases
from harness.features.once.databases import OnceDatabase, Visit
from harness.ops.checks import postgresql
from harness.ops.checks.facts import Facts
from harness.ops.checks.finding import AtStartup, Diagnosis, Observation, Severity, check
from harness.ops.checks.server import ServerFacts, read_server
from harness.runtime import Runtime

#: The checks of the harness's own database that apply to these too.
SHARED_CHECKS = (
    postgresql.citus,
    postgresql.read_only,
    postgresql.synchronous_commit,
    postgresql.fsync,
    postgresql.unlogged,
)


def read(harness: Runtime) -> tuple[Visit[ServerFacts], ...]:
    """Read each database's server, and try its table."""

    def read_one(database: OnceDatabase) -> ServerFacts:
        require_postgresql(database.pool.engine)
        with database.begin_on_fences():
            pass
        return read_server(database.pool, harness.settings.schema_name, harness.settings.service)

    return tuple(sorted(get_once_databases(harness).visit(read_one), key=lambda visit: visit.name))


def list_facts(facts: Facts) -> list[tuple[str, Facts]]:
    """Return each readable database's name, and the facts with that database in place of the harness's own."""
    return [(each.name, replace(facts, database=each.result)) for each in facts.once_databases if each.result]


@check(
    "`harness_once_databases`",
    Diagnosis(
        Severity.broken,
        means="once() fails in that database, and its fences are neither pruned nor erased.",
        do="Make it reachable, then: celery -A yourapp harness migrate",
    ),
    OTHER_HOME := Diagnosis(
        Severity.warning,
        means="If an app with the same harness_service has its tables there, each prunes fences that the other needs.",
        do="Give each app its own harness_service.",
    ),
    start=AtStartup.skipped,
)
def once_databases(facts: Facts) -> Iterator[Observation]:
    for visit in facts.once_databases:
        if visit.result is None:
            yield visit.problem
        elif visit.result.revision and facts.database and visit.result.identity != facts.database.identity:
            yield OTHER_HOME, f"{visit.name} has all the tables of a harness, but is not this one's database."
