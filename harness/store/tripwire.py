"""Find the SQL function that `harness.db.tripwire` calls (revision 0034)."""

from harness.db.direct import DirectSql
from harness.store import capabilities


class TripwireFunction:
    """The function `set_tripwire` of one schema."""

    def __init__(self, schema: str) -> None:
        self._name = f"{schema}.set_tripwire"

    def find(self, sql: DirectSql, *, per_job: bool = True) -> str | None:
        """Return the function's name, or None if the schema lacks it or this role may not call it."""
        return self._name if capabilities.has(sql, f"{self._name}()", "EXECUTE", per_job=per_job) else None
