"""The same small application on each way of reaching PostgreSQL. `ADAPTER` in the environment selects one.

Handlers are coroutines that use a `db` facade, so that one definition serves synchronous and asynchronous adapters.
"""

import contextlib
import functools
import inspect
import os
import sys
from contextvars import ContextVar

import psycopg2
import tenacity
from celery import Celery, Task
from sqlalchemy import create_engine, event, make_url, orm, text

from harness import Harness, Job, Policy
from tests.rigs.apps.adapters import FOR_PGBOUNCER
from tests.rigs.apps.environment import take_database_url

KIND, DRIVER = os.environ["ADAPTER"].split("-")
#: The adapter `asyncmodel` is `async` with SQLModel's session, and only an engine in `sessions=`.
KIND, USES_SQLMODEL = KIND.replace("asyncmodel", "async"), "model" in KIND
URL = make_url(take_database_url()).set(drivername=f"postgresql+{DRIVER}")
TENANT = ContextVar("tenant", default="none")
SessionType, SessionLocal = orm.Session, None


class Base(orm.DeclarativeBase):
    pass


class Entry(Base):
    __tablename__ = "ledger"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    job_id: orm.Mapped[str]
    task: orm.Mapped[str] = orm.mapped_column(default=lambda: TENANT.get())
    note: orm.Mapped[str]


async def settle(value):
    return await value if inspect.isawaitable(value) else value


class AlchemyDb:
    def __init__(self, session, job):
        self.session, self.job = session, job

    async def add(self, note):
        self.session.add(Entry(job_id=self.job.id, note=str(note)))

    async def sql(self, statement):
        await settle(self.session.flush())
        result = await settle(getattr(self.session, "exec", self.session.execute)(text(statement)))
        return result.scalar() if result.returns_rows else None

    async def commit(self):
        await settle(self.session.commit())

    @contextlib.asynccontextmanager
    async def savepoint(self):
        nested = await settle(self.session.begin_nested())
        try:
            yield
        except BaseException:
            await settle(nested.rollback())
            raise
        await settle(nested.commit())

    def listen(self, name, callback):
        event.listen(getattr(self.session, "sync_session", self.session), name, callback, once=True)

    def on_commit(self, callback):
        self.listen("after_commit", lambda session: callback())


class DjangoDb(AlchemyDb):
    async def add(self, note):
        Row.objects.create(job_id=self.job.id, task=TENANT.get(), note=str(note))

    async def sql(self, statement):
        with connection.cursor() as cursor:
            cursor.execute(statement)
            return cursor.fetchone()[0] if cursor.description else None

    async def commit(self):
        transaction.commit()

    @contextlib.asynccontextmanager
    async def savepoint(self):
        with transaction.atomic():
            yield

    def on_commit(self, callback):
        transaction.on_commit(callback)


context = contextlib.nullcontext
if KIND == "own":
    adoption = {"database_url": URL.render_as_string(hide_password=False)}
elif KIND == "django":
    if DRIVER == "psycopg2":
        sys.modules["psycopg"] = None  # Django prefers psycopg 3
    import django
    from django.conf import settings
    from django.db import connection, models, transaction

    default = {"ENGINE": "django.db.backends.postgresql", "NAME": URL.database, "USER": URL.username}
    default |= {"PASSWORD": URL.password or "", "HOST": URL.host, "PORT": URL.port}
    settings.configure(DATABASES={"default": default, "other": dict(default)}, USE_TZ=DRIVER == "psycopg2")
    django.setup()

    class Row(models.Model):
        job_id, task, note = models.TextField(), models.TextField(), models.TextField()

        class Meta:
            app_label, db_table = "tests", "ledger"

    adoption = {"database": "django"}
elif KIND == "flask":
    from flask import Flask
    from flask_sqlalchemy import SQLAlchemy

    flask_app = Flask(__name__)
    flask_app.config["SQLALCHEMY_DATABASE_URI"] = URL
    flask_db = SQLAlchemy(flask_app)
    context, SessionLocal = flask_app.app_context, flask_db.session.session_factory
    adoption = {"sessions": flask_db}
elif KIND == "async":
    from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine

    # As in a plain task, the driver must not prepare statements behind a PgBouncer older than 1.21.
    unprepared = FOR_PGBOUNCER if DRIVER == "asyncpg" else {"prepare_threshold": None}
    connect_args = unprepared if os.environ.get("POOLED") else {}
    SessionType, SessionLocal = AsyncSession, async_sessionmaker(create_async_engine(URL, connect_args=connect_args))
    adoption = {"sessions": SessionLocal}
    if USES_SQLMODEL:
        from sqlmodel.ext.asyncio.session import AsyncSession as SessionType

        adoption = {"sessions": SessionLocal.kw["bind"]}
        SessionLocal.class_ = SessionType
elif KIND == "sqlmodel":
    import sqlmodel

    engine = create_engine(URL)
    SessionType, SessionLocal = sqlmodel.Session, lambda: sqlmodel.Session(bind=engine)
    adoption = {"sessions": engine}
else:

    @functools.cache
    def get_factory():
        engine = create_engine(URL.set(database="chosen-by-the-hook"))
        event.listen(engine, "do_connect", lambda dialect, record, args, params: params.update(dbname=URL.database))
        return orm.sessionmaker(engine)

    def SessionLocal():
        return get_factory()()

    adoption = {"sessions": get_factory}


class TenantTask(Task):
    def __call__(self, *args, **kwargs):
        token = TENANT.set("acme")
        try:
            with context():
                return self.run(*args, **kwargs)
        finally:
            TENANT.reset(token)


app = Celery("tests", broker=os.environ["BROKER_URL"], task_cls=TenantTask)
app.conf.update(task_default_queue="jobs", worker_lost_wait=0.2)
harness = Harness(app, relay_poll=0.1, busy_delay=0.3, watch="off", **adoption)


def scenario(**options):
    """Register `async def name(db, job)` as a job."""

    def register(function):
        def run(session: SessionType, job: Job, key: str = ""):
            with contextlib.suppress(StopIteration):
                function((DjangoDb if KIND == "django" else AlchemyDb)(session, job), job).send(None)

        async def run_async(session: SessionType, job: Job, key: str = ""):
            await function(AlchemyDb(session, job), job)

        return harness.job(name=function.__name__, **options)(run_async if KIND == "async" else run)

    return register


def quickly(attempts):
    return Policy(stop=tenacity.stop_after_attempt(attempts), wait=tenacity.wait_fixed(0), reason="tests")


def outside(statement, *parameters):
    """Run SQL on an unrelated connection."""
    url = URL.set(drivername="postgresql").render_as_string(hide_password=False)
    with contextlib.closing(psycopg2.connect(url)) as connection, connection, connection.cursor() as cursor:
        cursor.execute(statement, parameters)
        return cursor.fetchone()[0]


def another(job):
    return AlchemyDb(SessionLocal(), job)
