"""Recognise the databases that speak PostgreSQL's protocol but cannot keep the guarantees."""

import re

from sqlalchemy import Engine, text

from harness.core.errors import ConfigError

CITUS = "Citus with distributed tables"
CITUS_RISK = "A worker node can commit before the fence, so writes to those tables are not exactly-once."
_SIGNS = text("""
    SELECT version(), to_regclass('pg_dist_partition') IS NOT NULL,
        CASE WHEN has_schema_privilege(to_regnamespace('sys'), 'USAGE')
            THEN to_regproc('sys.dsql_major_version') IS NOT NULL END""")
_DSQL_HOST = re.compile(r"\.dsql(-\w+)?\.[\w-]+\.on\.aws$")
#: Citus also lists the tables that stay on the coordinator, with the method `n` and the model `s`.
_HAS_DISTRIBUTED = text("SELECT EXISTS (SELECT FROM pg_dist_partition WHERE partmethod <> 'n' OR repmodel = 't')")


class UnsupportedDatabase(ConfigError):
    """The server is another `product` than PostgreSQL."""

    def __init__(self, product: str) -> None:
        super().__init__(f"The database is {product}, which is not supported. Use PostgreSQL 14 or newer.")
        self.product = product


def find_unsupported(engine: Engine) -> str | None:
    """Return the name of the server's product if it is unsupported. Raises SQLAlchemy's errors."""
    if _DSQL_HOST.search(engine.url.host or ""):
        return "Aurora DSQL"
    try:
        connection = engine.connect()
    except AssertionError as error:  # SQLAlchemy quotes the version that it cannot parse
        if "CockroachDB" in str(error):
            return "CockroachDB"
        raise
    with connection:
        version, has_citus, is_dsql = connection.execute(_SIGNS).one()
        if "-YB-" in version:
            return "YugabyteDB"
        if is_dsql:
            return "Aurora DSQL"
        return CITUS if has_citus and connection.scalar(_HAS_DISTRIBUTED) else None


def require_postgresql(engine: Engine) -> str | None:
    """Raise UnsupportedDatabase for another product. Return a warning if only some tables are unsupported."""
    if (product := find_unsupported(engine)) not in (None, CITUS):
        raise UnsupportedDatabase(str(product))
    return product and f"The database is {CITUS}, which are not supported. {CITUS_RISK}"
