"""Decide whether the harness's own database URL can stand in for a `sessions=` that a spawned process has lost."""

from typing import Any

from sqlalchemy import URL, Engine, create_engine, make_url
from sqlalchemy.orm import Session, sessionmaker

from harness.transaction.sqlalchemy.connector import read_connect_arguments

#: The options that change neither where a transaction writes nor what it may see.
_SESSION_OPTIONS = {"bind", "autoflush", "autocommit", "expire_on_commit", "future"}
_CONNECTION_OPTIONS = ("application_name", "connect_timeout", "keepalives", "prepare_threshold", "tcp_user_timeout")


def is_replaceable(sessions: Any, url: str) -> bool:
    """Return whether `sessions` is SQLAlchemy's stock engine or sessionmaker for `url`."""
    engine = sessions.kw.get("bind") if _is_stock_sessionmaker(sessions) else sessions
    if not url or type(engine) is not Engine or engine.dialect.is_async:
        return False
    return _locate(engine.url) == _locate(make_url(url)) and _describe(engine) == _describe(create_engine(engine.url))


def _is_stock_sessionmaker(value: Any) -> bool:
    return (
        type(value) is sessionmaker
        and value.class_.__bases__ == (Session,)
        and value.kw.keys() <= _SESSION_OPTIONS
        and _count_listeners(value.class_()) == _count_listeners(Session())
    )


def _locate(url: URL) -> tuple[Any, ...]:
    return url.username, url.host, url.port, url.database, url.query


def _describe(engine: Engine) -> tuple[Any, ...] | None:
    if (arguments := read_connect_arguments(engine)) is None:
        return None
    # SQLAlchemy gives psycopg a new `context` for each engine.
    names = [name for name in arguments if name != "context" and not name.startswith(_CONNECTION_OPTIONS)]
    codecs = [getattr(engine.dialect, name, None) for name in ("_json_serializer", "_json_deserializer")]
    listeners = map(_count_listeners, (engine, engine.pool, engine.dialect))  # `isolation_level=` adds one too
    return {name: arguments[name] for name in names}, engine.get_execution_options(), *codecs, *listeners


def _count_listeners(target: Any) -> dict[str, int]:
    return {name: len(getattr(target.dispatch, name)) for name in target.dispatch._event_names}
