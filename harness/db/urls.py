"""Parse PostgreSQL connection URLs."""

import re

from sqlalchemy.engine import URL, make_url

DRIVERS = ("postgresql+psycopg2", "postgresql+psycopg")
_HOST_LIST = re.compile(r"([\w+]+://(?:[^/]*@)?)([^/?@]*,[^/?@]*)([/?].*|)", re.DOTALL)


def parse_url(url: str | URL) -> URL:
    """Parse a SQLAlchemy or libpq URL, including `host1:5432,host2:5432`."""
    if isinstance(url, str) and (match := _HOST_LIST.fullmatch(url)):
        servers = [make_url(f"postgresql://{server}") for server in match[2].split(",")]
        hosts = ",".join(server.host or "" for server in servers)
        ports = ",".join(str(server.port or 5432) for server in servers)
        url = make_url(match[1] + match[3]).update_query_dict({"host": hosts, "port": ports})
    return make_url(url)


def with_driver(url: str | URL) -> URL:
    """Parse a URL, and make psycopg2 its driver if it names none."""
    parsed = parse_url(url)
    return parsed.set(drivername=DRIVERS[0]) if parsed.drivername in ("postgresql", "postgres") else parsed
