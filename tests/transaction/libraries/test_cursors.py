"""The cursors that a job's handler gets have the public interface of their driver, and its results."""

from contextlib import closing
from uuid import uuid4

import pytest
from celery import Celery
from sqlalchemy import NullPool, create_engine, make_url, orm

from harness import Harness, TransactionRefused

TEXT = "it's 100%; COMMIT"
PROGRAMS = {
    "next": lambda cursor: (cursor.execute("VALUES (1), (2), (3)"), next(cursor), list(cursor), next(cursor, 0))[1:],
    "iter": lambda cursor: (cursor.execute("SELECT 1"), iter(cursor) is cursor)[1],
    "two statements": lambda cursor: (cursor.execute("SELECT 1; SELECT 2"), cursor.fetchall())[1],
    "keywords": lambda cursor: (cursor.execute(query="VALUES (1), (2)"), cursor.fetchmany(size=1), cursor.rownumber)[
        1:
    ],
    "scroll": lambda cursor: (cursor.execute("VALUES (1), (2)"), cursor.scroll(1), cursor.fetchone())[2],
    "many": lambda cursor: (cursor.executemany("SELECT %s::int", [(1,), (2,)]), cursor.rowcount)[1],
    "close": lambda cursor: (cursor.__exit__(None, None, None), cursor.closed)[1],
}
PSYCOPG_PROGRAMS = {
    "template": lambda cursor: cursor.execute(t"SELECT {TEXT}::text AS {'a b':i}, {1:l}").fetchall(),
    "binary template": lambda cursor: cursor.execute(t"SELECT {7:b}::int").fetchall(),
    "template on the connection": lambda cursor: cursor.connection.execute(t"SELECT {TEXT}::text").fetchall(),
    "nextset": lambda cursor: [cursor.execute("SELECT 1; SELECT 2").fetchone(), cursor.nextset(), cursor.fetchone()],
    "results": lambda cursor: [(each is cursor, *each) for each in cursor.execute("SELECT 1; SELECT 2").results()],
    "set_result": lambda cursor: (cursor.execute("SELECT 1; SELECT 2").set_result(-1) is cursor, cursor.fetchone()),
    "stream": lambda cursor: list(cursor.stream(t"SELECT generate_series(1, {2}::int)")),
}
CASES = [
    *((driver, name) for driver in ("psycopg2", "psycopg") for name in PROGRAMS),
    *(("psycopg", name) for name in PSYCOPG_PROGRAMS),
]


@pytest.fixture(scope="module")
def url(servers):
    yield make_url(made := servers.databases().make())
    servers.databases().drop(made)


@pytest.fixture(
    params=[("sessions", False), ("database_url", False), ("database_url", True)],
    ids=["sessions", "database_url", "defer_commits"],
)
def run_twice(request, url):
    """Return the results of a function of a cursor, with the driver's own and in a job."""
    setting, defer_commits = request.param

    def run(driver, program):
        engine = create_engine(url.set(drivername=f"postgresql+{driver}"), poolclass=NullPool)
        with closing(engine.raw_connection()) as raw, closing(raw.cursor()) as cursor:
            results = [program(cursor)]

        def handler(session: orm.Session):
            with closing(session.connection().connection.cursor()) as cursor:
                results.append(program(cursor))

        source = engine if setting == "sessions" else engine.url.render_as_string(hide_password=False)
        with closing(Harness(Celery(broker="memory://", set_as_current=False), **{setting: source})) as harness:
            harness.job(name=uuid4().hex, shared=False, defer_commits=defer_commits)(handler).apply(throw=True)
        return results

    return run


@pytest.mark.parametrize(("driver", "name"), CASES)
def test_cursor_gives_the_drivers_result(run_twice, driver, name):
    plain, in_job = run_twice(driver, (PROGRAMS | PSYCOPG_PROGRAMS)[name])
    assert in_job == plain


@pytest.mark.parametrize("driver", ["psycopg2", "psycopg"])
def test_cursor_has_every_public_name(run_twice, driver):
    names = []

    def list_missing(cursor):
        names.extend(name for name in dir(cursor) if not name.startswith("_") and name not in names)
        protocols = ("__iter__", "__next__", "__enter__", "__exit__")
        missing = [name for name in protocols if not hasattr(type(cursor), name)]
        return missing + [name for name in names if not hasattr(cursor, name)]

    assert run_twice(driver, list_missing) == [[], []]


def test_template_cannot_commit_the_job(run_twice):
    with pytest.raises(TransactionRefused, match="COMMIT"):
        run_twice("psycopg", lambda cursor: cursor.execute(t"COMMIT"))
