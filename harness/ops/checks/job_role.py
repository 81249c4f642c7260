"""Read the privileges of the application's own connection, on which a listener may have chosen another role."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

from sqlalchemy import Engine
from sqlalchemy.util import greenlet_spawn

from harness.canvas.builtins import BUILTIN_JOBS
from harness.core.text import summarize_error
from harness.jobs.transactions import is_async
from harness.ops.checks.facts import JobRole
from harness.runtime import Runtime

#: Seconds.
_TIMEOUT = 30.0
#: What a job's transaction needs: to take its fence, remove its inbox row and close its dead letter after a replay.
_MISSING = """
    SELECT current_user::text, ARRAY(
        SELECT 'USAGE on schema ' || nspname FROM pg_namespace
        WHERE nspname = '{schema}' AND NOT has_schema_privilege(oid, 'USAGE')
        UNION ALL
        SELECT verb || ' on ' || name
        FROM (VALUES ('processed_jobs', 'SELECT INSERT UPDATE'), ('inbox', 'SELECT UPDATE DELETE'),
                ('dead_letters', 'SELECT UPDATE'), ('audit_log', 'INSERT')) needed (name, verbs)
            JOIN pg_class c ON relname = name AND relnamespace = to_regnamespace('{schema}'),
            unnest(string_to_array(verbs, ' ')) verb
        WHERE NOT has_table_privilege(c.oid, verb))
"""


def read(harness: Runtime) -> JobRole | None:
    """Connect as a job would. Return None if no job takes its fence on a connection of the application."""
    adapters = harness.adapters
    jobs = [task for task in harness.tasks() if task.name not in BUILTIN_JOBS and task.spec.atomic]
    if not jobs or not adapters.find_origin():
        return None
    query = _MISSING.format(schema=harness.settings.schema_name)
    try:
        if adapters.sessions is None:
            return _ask_django(str(adapters.django_alias), query)
        source = adapters.sessions.resolve()
        if not source.bind.dialect.is_async:
            with source.context():
                return _ask_engine(source.bind.engine, query)
        if not any(is_async(type(job)) for job in jobs):
            return None
        asking = asyncio.wait_for(greenlet_spawn(_ask_engine, source.bind.engine, query), _TIMEOUT)
        with ThreadPoolExecutor(1) as thread:  # the caller's thread may have an event loop
            return thread.submit(asyncio.run, asking).result()
    except Exception as error:  # the application's listeners may work only in a task
        return JobRole(problem=summarize_error(error))


def _ask_django(alias: str, query: str) -> JobRole:
    from django.db import connections

    wrapper = connections[alias]
    was_closed = wrapper.connection is None
    try:
        return _ask(wrapper, query)
    finally:
        if was_closed:
            wrapper.close()


def _ask_engine(engine: Engine, query: str) -> JobRole:
    pool = engine.pool.recreate()  # with the same listeners. An asyncio connection works on one loop only.
    try:
        with closing(pool.connect()) as connection:
            return _ask(connection, query)
    finally:
        pool.dispose()


def _ask(connection: Any, query: str) -> JobRole:
    with closing(connection.cursor()) as cursor:
        cursor.execute(query)
        return JobRole(*cursor.fetchone())
