"""Parse PostgreSQL connection URLs."""

import os
import re
from importlib.util import find_spec
from urllib.parse import unquote

from psycopg2 import ProgrammingError
from psycopg2.extensions import make_dsn
from sqlalchemy.engine import URL, make_url

DRIVERS = ("postgresql+psycopg2", "postgresql+psycopg")
#: libpq's names for the URL options of asyncpg and pg8000.
_LIBPQ_NAMES = {"database": "dbname", "ssl": "sslmode"}
_SSL_SWITCHES = {"true": "require", "false": "disable"}
#: Scheme and credentials, hosts, and the rest. As in SQLAlchemy, a password may contain an unescaped "/".
_PARTS = re.compile(r"([\w+]+://(?:[^/]*@|[^:/]*:[^@]*@)?)([^/?]*)(.*)", re.DOTALL)


def parse_url(url: str | URL) -> URL:
    """Parse a SQLAlchemy or libpq URL, including `host1:5432,host2:5432` and percent-encoded socket directories."""
    if isinstance(url, str):
        url = url.strip()  # a file of secrets usually ends with a newline
    match = _PARTS.fullmatch(url) if isinstance(url, str) else None
    if match and ("," in match[2] or unquote(match[2]).startswith("/")):
        servers = [make_url(f"postgresql://{server}") for server in match[2].split(",")]
        address = {"host": ",".join(unquote(server.host or "") for server in servers)}
        if len(servers) > 1 or servers[0].port:
            address["port"] = ",".join(str(server.port or 5432) for server in servers)
        url = make_url(match[1] + match[3])
        url = url.set(query={**address, **url.query})
    url = make_url(url)
    hosts = url.query.get("host")
    port = url.query.get("port")
    if isinstance(hosts, str) and isinstance(port, str) and "," not in port:  # libpq applies it to every host
        return url.update_query_dict({"port": ",".join(port for _ in hosts.split(","))})
    return url


def with_driver(url: str | URL) -> URL:
    """Parse a URL, and make psycopg2 its driver if it names none."""
    parsed = parse_url(url)
    return parsed.set(drivername=DRIVERS[0]) if parsed.drivername in ("postgresql", "postgres") else parsed


def replace_driver(url: str | URL, drivername: str) -> URL:
    """Give a PostgreSQL URL `drivername` if its own driver is unusable, and drop the options that only that one has.

    Raises ValueError for the URL of another database system.
    """
    parsed = with_driver(url)
    if parsed.get_backend_name() not in ("postgresql", "postgres"):
        raise ValueError("not a PostgreSQL URL")
    if parsed.drivername in DRIVERS and find_spec(parsed.get_driver_name()):
        return parsed
    query = {_LIBPQ_NAMES.get(name, name): value for name, value in parsed.query.items()}
    if isinstance(path := query.get("unix_sock"), str):  # pg8000 names the socket's file, and libpq its directory
        query |= {"host": os.path.dirname(path), "port": path.rpartition(".")[2]}
    if str(query.get("sslmode")).lower() in _SSL_SWITCHES:
        query["sslmode"] = _SSL_SWITCHES[str(query["sslmode"]).lower()]
    return parsed.set(drivername=drivername, query={name: query[name] for name in filter(_is_libpq_option, query)})


def _is_libpq_option(name: str) -> bool:
    try:
        make_dsn(None, **{name: ""})
    except ProgrammingError, TypeError:
        return False
    return True
