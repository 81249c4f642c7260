"""Tasks that write to the databases in `SHARDS`, through the ORM that `ADAPTER` selects."""

import contextlib
import json
import os
import signal

import tenacity
from celery import Celery
from sqlalchemy import create_engine, make_url, orm

from harness import Harness, Job, Permanent, Policy
from harness.features.bundles import bundler
from tests.rigs.apps.environment import take_database_url

URLS = {"default": take_database_url(), **json.loads(os.environ["SHARDS"])}
SHARDS = [name for name in URLS if name != "default"]
IS_DJANGO = os.environ["ADAPTER"] == "django"
INSERT = "INSERT INTO postings VALUES (%s, %s)"
engines = {name: create_engine(make_url(url).set(drivername="postgresql+psycopg2")) for name, url in URLS.items()}
kept_connections = {}

if IS_DJANGO:
    import django
    from django.conf import settings
    from django.db import connections, transaction

    def describe(url):
        address = {"NAME": url.database, "USER": url.username, "PASSWORD": url.password}
        return {"ENGINE": "django.db.backends.postgresql", "HOST": url.host, "PORT": url.port, **address}

    settings.configure(DATABASES={name: describe(make_url(url)) for name, url in URLS.items()})
    django.setup()
    options = {"database": "django", "once_databases": [f"django:{name}" for name in SHARDS]}
else:

    class TenantSession(orm.Session):
        def get_bind(self, *args, **kwargs):
            return engines[SHARDS[0]]

    options = {"sessions": orm.sessionmaker(engines["default"], class_=TenantSession), "once_databases": engines.values}

app = Celery("tests", broker=os.environ["BROKER_URL"])
app.conf.update(task_default_queue="jobs", worker_lost_wait=0.2, **json.loads(os.environ["TEST_SETTINGS"]))
harness = Harness(app, relay_poll=0.1, watch="off", track=["tracked"], max_deliveries=2, run_lease=3, **options)
bundler.BUDGET = bundler.SHARED_BUDGET = 60.0  # so that bundles form on a busy machine too
TWICE = Policy(stop=tenacity.stop_after_attempt(2), wait=tenacity.wait_fixed(0), reason="tests")


@contextlib.contextmanager
def begin(shard):
    """Yield a connection that is in a transaction, and a function that runs a statement on it."""
    if IS_DJANGO:
        with transaction.atomic(shard):
            yield connections[shard], connections[shard].cursor().execute
    else:
        with engines[shard].begin() as connection:
            yield connection, connection.exec_driver_sql


def post(shard, reference, step=0):
    """Write a posting unless an earlier run has, and return whether this one did."""
    with begin(shard) as (connection, execute):
        if is_new := harness.once(connection, f"posting:{step}"):
            execute(INSERT, (reference, step))
    return is_new


@harness.job(name="guarded", policy=TWICE)
def guarded(job: Job) -> None:
    post(SHARDS[0], job.id)
    if job.attempt == 1:
        raise ConnectionError


@harness.job(name="unguarded", policy=TWICE)
def unguarded(job: Job) -> None:
    post(SHARDS[0], job.id)
    with begin(SHARDS[0]) as (_, execute):
        execute(INSERT, (job.id, 1))
    if job.attempt == 1:
        raise ConnectionError


@harness.job(name="in_autocommit")
def in_autocommit() -> None:
    if IS_DJANGO:
        harness.once(connections[SHARDS[0]], "posting")
    else:
        with engines[SHARDS[0]].execution_options(isolation_level="AUTOCOMMIT").connect() as connection:
            harness.once(connection, "posting")


@harness.job(name="routed", together=8)
def routed(session: orm.Session, job: Job) -> None:
    connection = session.connection({"bind": engines[SHARDS[0]]})
    if harness.once(connection, "posting"):
        connection.exec_driver_sql(INSERT, (job.id, 0))


@harness.job(name="routed_to_connection")
def routed_to_connection(session: orm.Session, job: Job, has_begun: bool) -> None:
    connection = kept_connections[job.id] = engines[SHARDS[0]].connect()
    if has_begun:
        connection.exec_driver_sql("SET search_path = public")
    if harness.once(session.connection({"bind": connection}), "posting"):
        connection.exec_driver_sql(INSERT, (job.id, 0))


@harness.job(name="dies", atomic=False)
def dies(job: Job) -> None:
    for step in range(2):
        for shard in SHARDS:
            if post(shard, job.id, step):
                os.kill(os.getpid(), signal.SIGKILL)


def post_everywhere(reference: str, fail: bool) -> None:
    for shard in SHARDS:
        post(shard, reference)
    if fail:
        raise Permanent("Not yet.")


harness.job(name="posts", atomic=False)(post_everywhere)


@harness.job(name="other_posts", atomic=False)
def other_posts(reference: str, fail: bool) -> None:
    post_everywhere(reference, False)


@app.task(name="tracked")
def tracked(reference: str) -> None:
    if [shard for shard in SHARDS if post(shard, reference)]:
        raise KeyError
