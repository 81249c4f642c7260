"""A private pgbouncer in transaction mode for the tests, from the Debian package."""

from __future__ import annotations

import os
import pwd
import shutil
from contextlib import closing
from pathlib import Path
from typing import Any, ClassVar
from urllib.parse import urlsplit, urlunsplit

import psycopg2

from harness.dev.process import ProcessTree, ServiceError
from harness.dev.server import Service

INSTALL_HINT = "pgbouncer is not installed (apt-get install pgbouncer)"

#: All clients share a few server connections. They take turns, so that state left on one is missed at once.
_CONFIG = """\
[databases]
{name} = host={host} port={port} dbname={name} user={user} password='{password}'
[pgbouncer]
listen_addr = 127.0.0.1
listen_port = {own_port}
unix_socket_dir =
auth_type = any
pool_mode = transaction
default_pool_size = {size}
min_pool_size = {size}
server_round_robin = 1
max_client_conn = 200
server_check_query =
admin_users = harness
"""


def find_pgbouncer() -> str | None:
    """Return the path of PgBouncer, or None if it is not installed."""
    return shutil.which("pgbouncer", path=f"{os.environ.get('PATH', '')}:/usr/sbin")


class PgBouncer(Service):
    """A PgBouncer in front of the database URL `to`, which must include the password."""

    name: ClassVar[str] = "pgbouncer"

    def __init__(self, folder: Path, to: str, size: int = 3) -> None:
        super().__init__(folder)
        self.to, self.size = urlsplit(to), size

    @property
    def database(self) -> str:
        return self.to.path.lstrip("/")

    @property
    def url(self) -> str:
        """The database's URL through PgBouncer."""
        return urlunsplit(self.to._replace(netloc=f"{self.to.username}@127.0.0.1:{self.port}"))

    def show(self, what: str) -> list[dict[str, Any]]:
        """Run a SHOW command on the admin console, such as `show("stats")`."""
        address = self.to._replace(netloc=f"harness@127.0.0.1:{self.port}", path="/pgbouncer")
        with closing(psycopg2.connect(urlunsplit(address))) as connection:
            connection.autocommit = True
            with connection.cursor() as cursor:
                cursor.execute(f"SHOW {what.upper()}")
                assert cursor.description is not None
                return [dict(zip([one.name for one in cursor.description], row, strict=True)) for row in cursor]

    def _launch(self) -> ProcessTree:
        program = find_pgbouncer()
        if program is None:
            raise ServiceError(INSTALL_HINT)
        config, user = self.folder / "pgbouncer.ini", None
        config.touch(mode=0o600)
        config.write_text(
            _CONFIG.format(
                name=self.database,
                host=self.to.hostname,
                port=self.to.port,
                user=self.to.username,
                password=self.to.password,
                own_port=self.port,
                size=self.size,
            )
        )
        if os.getuid() == 0:  # it refuses to run as root
            nobody = pwd.getpwnam("nobody")
            user = nobody.pw_uid, nobody.pw_gid
            os.chown(self.folder, *user)
            os.chown(config, *user)
        return ProcessTree([program, "pgbouncer.ini"], folder=self.folder, log=self.log, user=user)

    def _is_ready(self) -> bool:
        try:
            psycopg2.connect(self.url, connect_timeout=5).close()
        except psycopg2.OperationalError:
            return False
        return True
