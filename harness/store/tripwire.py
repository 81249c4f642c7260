"""Find out what the database offers to `harness.db.tripwire`."""

from harness.db.direct import DirectSql
from harness.db.tripwire import Support
from harness.schema import capabilities

_SUPPORT = (
    f"SELECT {capabilities.HAS_FUNCTION}, "
    "has_function_privilege('public', 'pg_advisory_xact_lock_shared(int, int)', 'EXECUTE') "
    "AND has_function_privilege('public', 'query_to_xml(text, bool, bool, text)', 'EXECUTE'), "
    "has_language_privilege('public', 'plpgsql', 'USAGE')"
)


class TripwireSupport:
    """Looks up the `Support` of one schema, which depends on the role's privileges."""

    def __init__(self, schema: str) -> None:
        self._schema, self._function = schema, f"{schema}.set_tripwire"
        self._names = {"name": self._function, "privileges": "EXECUTE"}

    def find(self, sql: DirectSql, *, per_job: bool = True) -> Support:
        """Return what the connection's database offers. The answer is cached as by `capabilities.has`.

        Raises SchemaOutdated, so that this lookup also checks the schema on a job's connection.
        """
        has_function, has_lock, has_plpgsql = capabilities.look_up(sql, _SUPPORT, self._names, per_job=per_job)
        if not has_function:
            capabilities.check_schema(sql, self._schema)
        return Support(self._function if has_function else None, has_lock, has_plpgsql)
