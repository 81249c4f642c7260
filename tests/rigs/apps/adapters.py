"""Run the test app's jobs on another transaction adapter, named by TEST_ADAPTER in the environment."""

import inspect
import os
from uuid import uuid4

from sqlalchemy import create_engine, make_url
from sqlalchemy.util import await_only

from harness import Harness

ADAPTERS = ("psycopg2", "psycopg", "sessions", "django", "asyncpg")
#: Any application needs these for asyncpg behind a pooler, whose clients share their prepared statements.
FOR_PGBOUNCER = {
    "statement_cache_size": 0,
    "prepared_statement_cache_size": 0,
    "prepared_statement_name_func": lambda: f"statement_{uuid4().hex}",
}


def get_adapter():
    return os.environ.get("TEST_ADAPTER", ADAPTERS[0])


def configure_adapter():
    """Return the keywords for `Harness()`."""
    if get_adapter() == "psycopg2":
        return {}
    url = make_url(os.environ["HARNESS_DATABASE_URL"])
    if get_adapter() == "psycopg":
        os.environ["HARNESS_DATABASE_URL"] = url.set(drivername="postgresql+psycopg").render_as_string(False)
        return {}
    if get_adapter() == "sessions":
        return {"sessions": create_engine(url.set(drivername="postgresql+psycopg2"))}
    if get_adapter() == "asyncpg":
        from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

        engine = create_async_engine(url.set(drivername="postgresql+asyncpg"), connect_args=FOR_PGBOUNCER)
        return {"sessions": async_sessionmaker(engine)}
    from django.conf import settings

    default = {"NAME": url.database, "USER": url.username, "PASSWORD": url.password, "HOST": url.host, "PORT": url.port}
    settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", **default}})
    return {"database": "django"}


def create_harness(app, **options):
    """Return a harness on the chosen adapter."""
    return (AsyncHarness if get_adapter() == "asyncpg" else Harness)(app, **options, **configure_adapter())


class AsyncHarness(Harness):
    """Registers each handler that takes a session as an `async def` that takes an `AsyncSession`."""

    def job(self, **options):
        register = super().job(**options)
        return lambda handler: register(make_async(handler))


def make_async(handler):
    """Return a coroutine function that runs `handler` through `AsyncSession.run_sync`."""
    from sqlalchemy.ext.asyncio import AsyncSession

    signature = inspect.signature(handler, eval_str=True)
    first, *others = signature.parameters.values()
    if first.name != "session":
        return handler

    async def run(session, *args, **kwargs):
        return await session.run_sync(handler, *args, **kwargs)

    run.__name__ = run.__qualname__ = handler.__name__
    run.__signature__ = signature.replace(parameters=[first.replace(annotation=AsyncSession), *others])
    return run


def wait(value):
    """Await the result of `job.commit()` or `job.checkpoint()` in a handler that `make_async` has wrapped."""
    if inspect.isawaitable(value):
        await_only(value)
