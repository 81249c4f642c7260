"""Decide whether the harness's own database URL can stand in for a `sessions=` that a spawned process has lost."""

from collections import Counter
from typing import Any

from sqlalchemy import URL, Engine, create_engine, make_url
from sqlalchemy.orm import Session, sessionmaker

from harness.transaction.misuse.bypass import watch_sqlalchemy
from harness.transaction.sqlalchemy.connector import read_connect_arguments

#: The options that change neither where a transaction writes nor its privileges. They are lost.
_SESSION_OPTIONS = {"bind", "autoflush", "autocommit", "expire_on_commit", "future"}
_CONNECTION_OPTIONS = ("application_name", "connect_timeout", "keepalives", "prepare_threshold", "tcp_user_timeout")
_TRACING_EVENTS = {"before_cursor_execute", "after_cursor_execute", "handle_error"}


def is_replaceable(sessions: Any, url: str) -> bool:
    """Return whether `sessions` is SQLAlchemy's stock engine or sessionmaker for `url`."""
    engine = sessions.kw.get("bind") if _is_stock_sessionmaker(sessions) else sessions
    if not url or type(engine) is not Engine or engine.dialect.is_async:
        return False
    return _locate(engine.url) == _locate(make_url(url)) and _describe(engine) == _describe(create_engine(engine.url))


def count_global_listeners() -> Counter[str]:
    """Count the listeners on SQLAlchemy's classes that can set up a connection or session, by event."""
    watch_sqlalchemy()  # SQLAlchemy wraps one of these, which then counts as the application's in every process
    engine = create_engine("postgresql+psycopg2://")
    counts = Counter[str]()
    targets: list[Any] = [Session(), engine, engine.pool, engine.dialect]
    for target in targets:
        for name in set(target.dispatch._event_names) - _TRACING_EVENTS:
            functions = [getattr(each, "func", each) for each in getattr(target.dispatch, name)]
            counts[name] += sum(not str(getattr(each, "__module__", "")).startswith("harness.") for each in functions)
    return counts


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
