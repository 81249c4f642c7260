"""Jobs of the conformance suite that do what the text of their SQL does not show."""

import asyncio
import os
import subprocess
import sys
import threading
from contextlib import closing, nullcontext, suppress
from functools import partial

from celery import current_task
from kombu import Connection
from sqlalchemy import create_engine, func, select, text
from sqlalchemy.pool import NullPool

from harness import Permanent
from harness.db.dbapi.drivers import unwrap
from harness.transaction.transaction import current_transaction
from tests.transaction import backends
from tests.transaction.backends import DRIVER, KIND, URL, SessionLocal, another, outside, quickly, scenario, settle

once = partial(scenario, policy=quickly(1))
#: A failure that is not permanent would show up as a second attempt's notes.
twice = partial(scenario, policy=quickly(2))

BUILD_INDEX = """import psycopg2, sys
connection = psycopg2.connect(sys.argv[1])
connection.autocommit = True
connection.cursor().execute("CREATE INDEX CONCURRENTLY ON counter (n)")"""
DSN = URL.set(drivername="postgresql").render_as_string(hide_password=False)


def insert(job, note):
    return f"INSERT INTO ledger (job_id, note) VALUES ('{job.id}', '{note}')"


def add_by_function(job, note):
    return f"SELECT 1 WHERE add_note('{job.id}', '{note}') = 1"


def get_driver():
    return unwrap(current_transaction().raw)


async def on_driver(sql):
    driver = get_driver()
    await settle(driver.execute(sql) if KIND == "async" else driver.cursor().execute(sql))


def connect_again():
    return create_engine(URL.set(drivername="postgresql+psycopg2"), poolclass=NullPool)


@twice()
async def ends_in_second_statement(db, job):
    if KIND == "async":
        await on_driver(f"{insert(job, 'half')}; END")
    else:
        await db.sql(f"{insert(job, 'half')}; END")
    raise ValueError("the second half failed")


@twice()
async def swallows_rejected_commit(db, job):
    await db.sql(insert(job, "a"))
    with suppress(Exception):
        await on_driver("SELECT 1; END")
    await db.sql(insert(job, "b"))


@twice()
async def commits_driver_in_loop(db, job):
    for note in "ab":
        try:
            await on_driver(insert(job, note))
            await settle(get_driver().commit())
        except Exception:
            await settle(get_driver().rollback())


@twice()
async def rolls_back_driver(db, job):
    await settle(get_driver().execute("ROLLBACK") if DRIVER == "asyncpg" else get_driver().rollback())
    await on_driver(insert(job, "unfenced"))


@twice()
async def restarts_transaction(db, job):
    await on_driver("ROLLBACK; BEGIN")
    await on_driver(insert(job, "unfenced"))


@once(effects="external", time_limit=60)
async def external_ends_early(db, job):
    await db.sql(insert(job, "half"))
    await on_driver("SELECT 1; END")


@once(effects="external", time_limit=60)
async def external_sets_isolation(db, job):
    await db.sql("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")
    await db.add(await db.sql("SHOW transaction_isolation"))


@once()
async def closes_all_cursors(db, job):
    await db.sql("CLOSE ALL")
    await db.add("a")


async def reset_and_check(db):
    """Do everything that might disarm the tripwire."""
    await db.sql("RESET ALL")
    await db.sql("DO $$BEGIN EXECUTE 'RESET ' || 'ALL'; END$$")
    await on_driver("RESET ALL")
    await db.sql("SET CONSTRAINTS ALL IMMEDIATE")
    await db.sql("DO $$BEGIN FOR n IN 1..3 LOOP SET CONSTRAINTS ALL IMMEDIATE; END LOOP; END$$")
    for fails in (True, False):
        with suppress(KeyError):
            async with db.savepoint():
                await db.sql("SET CONSTRAINTS ALL IMMEDIATE")
                await db.sql("RESET ALL")
                if fails:
                    raise KeyError
    async with db.savepoint():
        await db.sql("SET TRANSACTION READ ONLY")
        await db.sql("SET CONSTRAINTS ALL IMMEDIATE")
        await db.sql("SET CONSTRAINTS ALL DEFERRED")


@once()
async def resets_and_checks_constraints(db, job):
    await db.sql(insert(job, "a"))
    await reset_and_check(db)


@twice()
async def ends_after_checking_constraints(db, job):
    await db.sql(insert(job, "half"))
    await reset_and_check(db)
    await on_driver("SELECT 1; END")


@twice()
async def ends_as_replica(db, job):
    await on_driver(f"{insert(job, 'half')}; SET LOCAL session_replication_role = replica; RESET ALL; END")


@twice()
async def restarts_after_reset(db, job):
    await db.sql("RESET ALL")
    await on_driver("ROLLBACK; BEGIN")
    await on_driver(insert(job, "unfenced"))


@twice()
async def violates_immediate_constraint(db, job):
    await db.sql("INSERT INTO deferred VALUES (1), (1)")
    with suppress(Exception):
        async with db.savepoint():
            await db.sql("SET CONSTRAINTS ALL IMMEDIATE")
            await db.sql(insert(job, "unchecked"))
    await db.sql("DELETE FROM deferred")
    await db.add("a")


@once()
async def shows_its_snapshot(db, job):
    pid = await db.sql("SELECT pg_backend_pid()")
    await db.add(outside("SELECT backend_xmin FROM pg_stat_activity WHERE pid = %s", pid))


@once(time_limit=60)
async def builds_index_outside(db, job):
    await db.sql(insert(job, "a"))
    with job.outside_transaction(), connect_again().execution_options(isolation_level="AUTOCOMMIT").connect() as other:
        other.execute(text("CREATE INDEX CONCURRENTLY ON counter (n)"))


@once(time_limit=60)
async def builds_index_in_program(db, job):
    await db.sql(insert(job, "a"))
    subprocess.run([sys.executable, "-c", BUILD_INDEX, DSN], check=True)


@twice()
async def makes_job_read_only(db, job):
    await db.sql("SET TRANSACTION READ ONLY")
    await db.sql(insert(job, "a"))


@once()
async def reads_in_read_only_block(db, job):
    async with db.savepoint():
        await db.sql("SET TRANSACTION READ ONLY")
    await db.add("a")


@twice()
async def sets_isolation(db, job):
    await db.sql("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")


@twice()
async def vacuums(db, job):
    await db.sql("VACUUM ledger")


@once()
async def calls_function_after_commit(db, job):
    await settle(job.commit())
    await db.sql(add_by_function(job, "late"))


@once(defer_commits=True)
async def keeps_lock(db, job):
    key = -(2**40) - os.getpid()
    await db.sql(f"SELECT pg_advisory_lock({key}), pg_advisory_lock_shared(-1, -2)")
    await db.sql(add_by_function(job, "a"))
    await db.commit()
    await db.sql(f"SELECT pg_advisory_unlock({key}), pg_advisory_unlock_shared(-1, -2)")
    if KIND != "django":
        await settle(db.session.rollback())
    probe = f"SELECT pg_try_advisory_xact_lock({key}) OR pg_try_advisory_xact_lock(-1, -2)"
    await db.add(f"free {outside(probe)}")
    await settle(job.commit())
    outside(f"INSERT INTO ledger (job_id, note) SELECT '{job.id}', 'free ' || ({probe}) RETURNING 1")


@once()
async def unlocks_elsewhere(db, job):
    with connect_again().connect() as other:
        other.execute(select(func.pg_advisory_lock(9)))
        await db.sql(insert(job, "a"))
        other.execute(select(func.pg_advisory_unlock(9)))


@once()
async def closes_lock_elsewhere(db, job):
    with connect_again().connect() as other:
        other.execute(select(func.pg_advisory_lock(10)))
        await db.sql(insert(job, "a"))


@once(defer_commits=True)
async def reuses_temporary_table(db, job):
    await db.sql("CREATE TEMP TABLE batch (n int) ON COMMIT DELETE ROWS")
    for _ in range(2):
        async with db.savepoint():
            await db.sql("INSERT INTO batch VALUES (1)")
            await db.add(await db.sql("SELECT count(*) FROM batch"))
        await db.commit()


@twice()
async def calls_function_elsewhere(db, job):
    with connect_again().execution_options(isolation_level="AUTOCOMMIT").connect() as other:
        other.execute(text(add_by_function(job, "escaped")))


@twice()
async def writes_by_raw_cursor_elsewhere(db, job):
    with closing(connect_again().raw_connection()) as other:
        other.cursor().execute(insert(job, "escaped"))
        other.commit()


@once()
async def reads_elsewhere(db, job):
    await db.sql(insert(job, "a"))
    with connect_again().connect() as other:
        other.execute(text("SELECT n FROM balance FOR SHARE"))
        with job.allow_stale_reads():
            seen = other.scalar(text(f"SELECT count(*) FROM ledger WHERE job_id = '{job.id}'"))
        other.execute(text("SELECT n FROM balance"))
    await db.add(f"saw {seen}")


@once()
async def reads_write_elsewhere(db, job):
    await db.sql(insert(job, "a"))
    with connect_again().connect() as other:
        other.execute(text("SELECT count(*) FROM ledger"))


@once()
async def reads_function_write_elsewhere(db, job):
    await db.sql(add_by_function(job, "a"))
    with connect_again().connect() as other:
        other.execute(text("SELECT count(*) FROM ledger"))


@once()
async def sends_with_stale_reads(db, job):
    with job.allow_stale_reads():
        backends.app.send_task("writes", task_id=f"{job.id}-inner")
    raise Permanent("rolled back")


@once()
async def sends_to_other_broker(db, job):
    with Connection(current_task.request.headers["broker"]) as connection:
        backends.app.send_task("elsewhere", [job.id], queue="elsewhere", connection=connection)
    if current_task.request.headers["fails"]:
        raise Permanent("rolled back")


@once(together=10)
async def shares_and_fails_after_commit(db, job):
    await db.add("a")
    db.on_commit(lambda: job.id.endswith("bad") and {}["callback failed"])


current = threading.local()


@once(together=10)
async def shares_a_thread_local(db, job):
    current.tenant = job.id
    await db.add("a")
    db.on_commit(lambda: outside(f"{insert(job, current.tenant)} RETURNING 1"))


last = {"job": ""}


@once(together=10)
async def shares_a_global(db, job):
    last["job"] = job.id
    await db.add("a")
    db.on_commit(lambda: outside(f"{insert(job, last['job'])} RETURNING 1"))


@once(defer_commits=True)
async def binds_late(db, job):
    for number in range(3):
        async with db.savepoint():
            db.on_commit(lambda: outside(f"{insert(job, number)} RETURNING 1"))  # noqa: B023
        await db.commit()


@once(lock="cache")
async def credits_from_cache(db, job):
    credit = outside("SELECT n FROM cache") + 1
    await db.add(credit)
    db.on_commit(lambda: outside("UPDATE cache SET n = %s RETURNING pg_sleep(0.05)", credit))


# The application's own sessions


@once(defer_commits=True)
async def rolls_back_function(db, job):
    helper = another(job)
    await helper.sql(add_by_function(job, "undone"))
    await settle(helper.session.rollback())
    with suppress(Exception):
        await helper.sql("SELECT 1 / 0")
    await settle(helper.session.rollback())
    await helper.sql(add_by_function(job, "kept"))
    await helper.commit()


@once()
async def closes_after_function(db, job):
    helper = another(job)
    await helper.sql(add_by_function(job, "undone"))
    await settle(helper.session.close())


@once()
async def sends_while_reading(db, job):
    reader = another(job)
    await reader.sql("SELECT n FROM balance FOR UPDATE")
    backends.app.send_task("writes", task_id=f"{job.id}-inner")
    await db.sql(insert(job, "a"))
    await reader.sql("SELECT count(*) FROM balance")
    await settle(reader.session.close())


if KIND == "async":
    from sqlalchemy.ext.asyncio import create_async_engine

    @once()
    async def reads_through_second_async_engine(db, job):
        await db.sql(insert(job, "a"))
        async with create_async_engine(URL, poolclass=NullPool).connect() as other:
            count = text("SELECT count(*) FROM ledger WHERE job_id = :id")
            await db.add(await other.scalar(count, {"id": "another"}))

    @once(defer_commits=True)
    async def gathers_row_locks(db, job):
        async def add_one():
            async with SessionLocal.begin() as session:
                value = await session.scalar(text("SELECT n FROM balance FOR UPDATE"))
                await asyncio.sleep(0)
                await session.execute(text(f"UPDATE balance SET n = {value + 1}"))

        await db.sql("UPDATE balance SET n = 0")
        await asyncio.gather(*(add_one() for _ in range(10)))
        await db.add(await db.sql("SELECT n FROM balance"))

    @once()
    async def gathers_open_sessions(db, job):
        async def add_one(helper):
            await helper.sql(f"UPDATE balance SET n = {await helper.sql('SELECT n FROM balance FOR UPDATE') + 1}")

        await db.sql("UPDATE balance SET n = 0")
        await asyncio.gather(*(add_one(another(job)) for _ in range(10)))
        await db.add(await db.sql("SELECT n FROM balance"))


if KIND == "own":

    @twice()
    async def asks_for_isolation(db, job):
        db.session.connection(execution_options={"isolation_level": "SERIALIZABLE"})


if KIND == "django":
    from django.db import connection, connections, transaction

    Row = backends.Row
    SHOW = "SELECT coalesce(current_setting('audit.context', true), '')"

    @twice()
    async def is_durable(db, job):
        with transaction.atomic(durable=True):
            await db.add("a")

    @once()
    async def drains_buffer_after_commit(db, job):
        pending = {}

        def flush():
            while pending:
                Row.objects.create(job_id=job.id, note=pending.popitem()[1])

        for note in "ab":
            pending["latest"] = note
            db.on_commit(flush)

    @once()
    async def has_robust_callback(db, job):
        transaction.on_commit(lambda: {}["ignored"], robust=True)
        db.on_commit(lambda: Row.objects.create(job_id=job.id, note="next"))

    @once()
    async def wraps_statements(db, job):
        def add_context(execute, sql, params, many, context):
            return execute(f"SELECT set_config('audit.context', %s, %s); {sql}", ["import", True], many, context)

        for block in transaction.atomic(), transaction.atomic(savepoint=False), nullcontext():
            with block, connection.execute_wrapper(add_context), connection.cursor() as cursor:
                cursor.execute(insert(job, "a"))
            await db.add(f"after '{await db.sql(SHOW)}'")

    @once()
    async def closes_with_tenant(db, job):
        await db.sql("SET app.tenant = 'acme'")
        connection.close()
        await db.add("for no tenant")

    @once()
    async def sets_tenant_again_after_close(db, job):
        for tenant in ("acme", "globex"):
            await db.sql(f"SET app.tenant = '{tenant}'")
            await db.add(await db.sql("SHOW app.tenant"))
            connection.close()
        await db.sql("RESET app.tenant")

    @once()
    async def iterates_with_locks(db, job):
        await db.add("a")
        for row in Row.objects.filter(job_id=job.id, note="a").select_for_update().iterator():
            await db.add(row.note.upper())

    @once()
    async def reports_progress(db, job):
        await db.add("rolled back")
        with job.outside_transaction():
            await db.add(f"saw {Row.objects.filter(job_id=job.id).count()}")
        raise Permanent("failed")

    @once()
    async def updates_state(db, job):
        backend = current_task.backend
        backend.store_result = lambda task_id, meta, state, **_: Row.objects.create(job_id=task_id, note=state)
        try:
            current_task.update_state(state="PROGRESS")
        finally:
            del backend.store_result
        raise Permanent("failed")

    @twice()
    async def calls_procedure_on_other_alias(db, job):
        with connections["other"].cursor() as cursor:
            cursor.callproc("add_note", [job.id, "escaped"])

    def in_child(function):
        if (pid := os.fork()) == 0:
            try:
                os._exit(function())
            finally:
                os._exit(99)
        return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])

    def get_transaction_id():
        with connection.cursor() as cursor:
            cursor.execute("SELECT count(pg_current_xact_id_if_assigned()) FROM balance")
            return cursor.fetchone()[0]

    @once()
    async def forks(db, job):
        await db.add("a")
        connections.close_all()
        await db.add(f"child in job: {in_child(get_transaction_id)}")

    @once()
    async def writes_in_fork(db, job):
        connections.close_all()
        in_child(lambda: Row.objects.create(job_id=job.id, note="child").id and 0)

    @once()
    async def reads_in_fork(db, job):
        await db.add("a")
        in_child(Row.objects.count)

    @once()
    async def reads_in_earlier_fork(db, job):
        waits, signals = os.pipe()
        if (pid := os.fork()) == 0:
            try:
                os.read(waits, 1)
                Row.objects.count()
            finally:
                os._exit(0)
        await db.add("a")
        os.write(signals, b"x")
        os.waitpid(pid, 0)

    class Tracker:
        """Follows transactions by patching `Atomic`, as cacheops does."""

        def __init__(self):
            self.depth, self.enter, self.exit = 0, transaction.Atomic.__enter__, transaction.Atomic.__exit__

        def install(self):
            def enter(block):
                self.depth += 1
                self.enter(block)
                if self.depth == 1:
                    transaction.on_commit(self.end)

            def leave(block, *error):
                self.exit(block, *error)
                if self.depth:
                    self.end()

            transaction.Atomic.__enter__, transaction.Atomic.__exit__ = enter, leave

        def end(self):
            assert self.depth
            self.depth -= 1

    Tracker().install()
