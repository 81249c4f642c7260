"""Ask in one statement which kinds of periodic work have rows, so that an idle process can skip the others."""

from collections.abc import Mapping
from typing import Any, NamedTuple

from sqlalchemy import Table
from sqlalchemy.exc import DBAPIError

from harness.db.database import Database
from harness.db.dbapi.direct import DirectSql
from harness.schema import capabilities
from harness.schema.tables import Tables
from harness.store.monitoring.cooldowns import Cooldown, build_pages_read


class Question(NamedTuple):
    """A SQL expression that reads `table`. Its answer is None if that is missing, or the role may not read it."""

    table: Table | str
    sql: str
    #: The privilege that the role needs. In place of a table, a question may name a function that it depends on.
    privilege: str = "SELECT"

    @classmethod
    def exists(cls, table: Table, condition: str) -> Question:
        """Ask whether the service has a row that meets `condition`."""
        return cls(table, f"EXISTS (SELECT FROM {table.fullname} WHERE service = %(service)s AND {condition})")


class Survey:
    """One process's `questions` by name, and the `values` of their parameters."""

    def __init__(
        self, database: Database, tables: Tables, questions: Mapping[str, Question], values: dict[str, Any]
    ) -> None:
        self.database = database
        self._pages = build_pages_read(tables)
        self._questions = questions
        self._values = values
        self._cooldown = Cooldown()

    def ask(self) -> dict[str, Any] | None:
        """Return the answers by name, or None if the caller should do all of its work. Raises DatabaseUnavailable.

        That work copes better with an open snapshot or a lost privilege, and it reconnects after a switchover.
        """
        if not self._cooldown.is_over:
            return None
        try:
            with self.database.autocommit("survey") as sql:
                before, *answers, is_read_only, after = self._read(sql)
        except DBAPIError:
            return None
        self._cooldown.begin(after - before)
        return None if is_read_only else dict(zip(self._questions, answers, strict=True))

    def _read(self, sql: DirectSql) -> Any:
        columns = ", ".join(
            question.sql if capabilities.has(sql, question.table, question.privilege, per_job=True) else "NULL"
            for question in self._questions.values()
        )
        query = f"SELECT {self._pages}, {columns}, current_setting('transaction_read_only')::boolean, {self._pages}"
        try:
            return sql.first_row(query, self._values)
        except DBAPIError:
            capabilities.forget(sql)
            raise
