"""Hide the harness's tables from an application's own Alembic.

With `include_schemas=True`, autogenerate would otherwise drop them, because the application's metadata lacks them.
"""

from collections.abc import Callable, Mapping
from typing import Any

from alembic import context
from harness.core.callables import reject_async, require_value
from harness.schema.revisions import VERSION_TABLE
from harness.schema.tables import check_schema_name, tables_of

__all__ = ["exclude_harness_tables"]

IncludeName = Callable[[str | None, str, Mapping[Any, str | None]], bool]


def exclude_harness_tables(include_name: Callable[..., bool] | None = None, *, schema: str = "core") -> IncludeName:
    """Build an `include_name` hook for Alembic's `context.configure()`.

    Args:
        include_name: The application's own hook, which decides about everything else.
        schema: The value of `harness_schema`. The application's tables in that schema are still compared.

    Returns:
        The hook.
    """
    reject_async(include_name, "include_name=", "name, type_, parent_names")
    names = {VERSION_TABLE, *(table.name for table in tables_of(check_schema_name(schema)).metadata.tables.values())}

    def include(name: str | None, kind: str, parents: Mapping[Any, str | None]) -> bool:
        # Alembic calls the connection's default schema None.
        if kind == "table" and name in names and (parents.get("schema_name") or _get_default_schema()) == schema:
            return False
        return include_name is None or require_value(include_name(name, kind, parents), "include_name=")

    return include


def _get_default_schema() -> str:
    """Return the first schema on the search path of the connection that `env.py` has configured."""
    try:
        return context.get_context().dialect.default_schema_name or "public"
    except Exception:  # Alembic raises NameError outside `env.py`, and Exception before `configure()`
        return "public"
