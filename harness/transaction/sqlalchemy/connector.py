"""Open the harness's own connections in the way that an application's engine opens its own.

They are synchronous and use libpq, so asyncpg's arguments are translated. What cannot be copied is left out, because
the rest may be enough. If connecting then fails, the error names it.
"""

import inspect
import math
import re
import ssl
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from sqlalchemy import URL, Engine, event
from sqlalchemy.exc import MissingGreenlet

from harness.db import tls
from harness.db.dbapi.drivers import DRIVER_ARGUMENTS, read_encodings
from harness.db.timeouts.resuming import WAITS_FOR_RESUME
from harness.db.urls import DRIVERS
from harness.schema.duties import DUTY, may_perform

_SAME_NAMES = ("host", "port", "user", "password", "passfile", "target_session_attrs")
#: The connection arguments of asyncpg that libpq has too, and their names there.
_ASYNCPG_TO_LIBPQ = {name: name for name in _SAME_NAMES} | {"database": "dbname", "ssl": "sslmode"}
_ROLE_OPTION = re.compile(r"(?:-c\s*|--)role=(\S+)")
_USE_URL = (
    "The harness's own connections cannot use the engine's {}, and use its URL instead. Give create_async_engine() a "
    "full URL of the same database as well, such as that of a local proxy."
)
_USE_PASSWORD = (
    "The harness's own connections cannot await the engine's password function. Pass a synchronous function instead."
)
_USE_ROOTS = (
    "The harness's own connections cannot read the authorities that the engine's ssl= trusts. Set PGSSLROOTCERT to a "
    "file that has them."
)
_USE_FILES = (
    "Of the engine's ssl=, the harness's own connections can copy only the authorities that were loaded from a file. "
    "Set PGSSLROOTCERT for any other, and PGSSLCERT and PGSSLKEY for a client certificate."
)


@dataclass
class _Extras:
    """An engine's connection settings that are not arguments of libpq.

    Attributes:
        omissions: For each part that could not be copied, the cause and the remedy.
        roots: The trusted authorities, as PEM.
        has_context: Whether it uses an `SSLContext`, which does not reveal all that it holds.
        role: The role that asyncpg's `server_settings` choose.
    """

    omissions: list[str] = field(default_factory=list)
    roots: str = ""
    has_context: bool = False
    role: str | None = None


class Connector:
    """Makes the harness's engines connect like the application's `engine`. `schema` has the harness's tables."""

    def __init__(self, engine: Engine, schema: str) -> None:
        self._engine = engine
        self._schema = schema
        #: Those of the latest connection. They cannot travel with its arguments, which other listeners may use.
        self._extras = _Extras()

    @property
    def url(self) -> URL:
        """The engine's URL, for a synchronous driver."""
        driver = self._engine.dialect.driver
        url = self._engine.url.set(drivername=DRIVERS[driver == "psycopg"])
        if driver == "asyncpg":
            return url.set(query={_ASYNCPG_TO_LIBPQ[k]: v for k, v in url.query.items() if k in _ASYNCPG_TO_LIBPQ})
        return url

    def configure(self, own: Engine) -> None:
        """Add the listeners to one of the harness's engines."""
        event.listen(own, "do_connect", self._copy_arguments)
        if self._engine.dialect.is_async:
            vars(own.dialect)["connect"] = partial(self._connect, own.dialect.connect)
            event.listen(own, "connect", self._assume_role)
        if self._engine.dialect.driver == "asyncpg":
            event.listen(own, "connect", _replace_ascii, insert=True)
        elif encoding := getattr(self._engine.dialect, "client_encoding", None):
            event.listen(own, "connect", partial(_match_encoding, encoding), insert=True)

    def _copy_arguments(self, dialect: Any, record: Any, args: list[Any], parameters: dict[str, Any]) -> Any:
        engine = self._engine
        pool: Any = engine.pool
        if getattr(pool._creator, "__module__", "") != "sqlalchemy.engine.create":
            if not engine.dialect.is_async:
                return pool._invoke_creator(record)
            self._extras = _Extras([_USE_URL.format("async_creator")])
            return None
        # SQLAlchemy keeps `connect_args` only in the closure of the pool's creator.
        theirs = dict(inspect.getclosurevars(pool._creator).nonlocals["cparams"])
        extras = _Extras()
        try:
            for listener in engine.dialect.dispatch.do_connect:
                if (opened := listener(engine.dialect, record, args, theirs)) is not None:
                    return opened
        except MissingGreenlet as error:
            extras.omissions.append(_USE_URL.format("do_connect listener, which awaits"))
            if not engine.url.database:  # libpq's defaults could lead to another database
                raise dialect.loaded_dbapi.OperationalError(extras.omissions[0]) from error
        if theirs.pop("async_creator_fn", None):
            extras.omissions.append(_USE_URL.format("async_creator_fn"))
        if engine.dialect.driver == "asyncpg":
            theirs = _translate(theirs, extras)
        parameters.update({name: value for name, value in theirs.items() if name not in DRIVER_ARGUMENTS})
        self._extras = extras
        return None

    def _connect(self, connect: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        extras = self._extras
        with ExitStack() as files:
            if extras.roots and "sslrootcert" not in options:
                options["sslrootcert"] = files.enter_context(tls.export_roots(extras.roots))
            try:
                return connect(*arguments, **options)
            except Exception as error:
                concerns_context = extras.has_context and "certificate" in str(error)
                if advice := extras.omissions or ([_USE_FILES] if concerns_context else []):
                    # Most reports show only the first line.
                    error.args = (f"{' '.join(advice)} Connecting failed with: {error}",)
                raise

    def _assume_role(self, raw: Any, record: Any) -> None:
        """Switch to the engine's role if only that has the privileges. A login that has them stays as it is."""
        if (role := self._extras.role) is None:
            return
        is_allowed = partial(may_perform, raw, DUTY.get(), self._schema)
        if not is_allowed() and is_allowed(role):
            with raw.cursor() as cursor:
                cursor.execute("SET ROLE %s", [role])
        raw.commit()


def _replace_ascii(raw: Any, record: Any) -> None:
    """Use asyncpg's UTF-8 in place of SQL_ASCII, so that both connections store a job's ID alike.

    Any other client encoding stays, because the IDs of existing fences could have other bytes if sent as UTF-8.
    """
    _, client = read_encodings(raw)
    if client == "SQL_ASCII":
        raw.set_client_encoding("UTF8")


def _match_encoding(encoding: str, raw: Any, record: Any) -> None:
    """Use the `client_encoding` of `create_engine()` on a SQL_ASCII server, which converts nothing for a reader.

    SQLAlchemy sets it after connecting with psycopg2. With psycopg 3, it is among the arguments that are copied.
    """
    server, _ = read_encodings(raw)
    if server == "SQL_ASCII" and hasattr(raw, "set_client_encoding"):
        raw.set_client_encoding(encoding)


def _translate(theirs: dict[str, Any], extras: _Extras) -> dict[str, Any]:
    """Return asyncpg's arguments as libpq's, and note the rest in `extras`."""
    ours = {_ASYNCPG_TO_LIBPQ[name]: _to_libpq(value) for name, value in theirs.items() if name in _ASYNCPG_TO_LIBPQ}
    if theirs.get("dsn"):
        extras.omissions.append(_USE_URL.format("dsn"))
    if inspect.iscoroutine(ours.get("password")):
        ours.pop("password").close()
        extras.omissions.append(_USE_PASSWORD)
    if theirs.get("timeout") and WAITS_FOR_RESUME.get():
        ours["connect_timeout"] = math.ceil(float(theirs["timeout"]))
    if (context := theirs.get("ssl")) is not None and not isinstance(context, str):
        ours["sslmode"] = tls.choose_sslmode(context)
        extras.has_context = isinstance(context, ssl.SSLContext)
        if ours["sslmode"] == "verify-full" and not tls.has_libpq_roots():
            extras.roots = tls.read_roots(context if extras.has_context else True)
            if not extras.roots:
                extras.omissions.append(_USE_ROOTS)
            elif extras.has_context and not context.check_hostname:  # not with libpq's roots, which may be public ones
                ours["sslmode"] = "verify-ca"
    settings = {name.lower(): value for name, value in (theirs.get("server_settings") or {}).items()}
    in_options = _ROLE_OPTION.search(settings.get("options", ""))
    extras.role = settings.get("role") or (in_options[1] if in_options else None)
    return ours


def _to_libpq(value: Any) -> Any:
    if isinstance(value, list | tuple):
        return ",".join(map(str, value))
    return value() if callable(value) else value
