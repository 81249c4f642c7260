"""Unchanged SQLAlchemy code leaves the same data in a job with `defer_commits` as in a plain function."""

import io
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from contextvars import ContextVar, copy_context
from functools import partial
from typing import Any, NamedTuple
from uuid import uuid4

import pytest
import wrapt
from celery import Task
from sqlalchemy import Engine, NullPool, create_engine, event, func, make_url, select, text
from sqlalchemy.exc import DBAPIError

from harness.core.errors import TransactionRefused, UsageError
from harness.db.dbapi.direct import DirectSql
from harness.db.dbapi.drivers import TxStatus, get_status, unwrap
from harness.transaction.transaction import current_transaction
from tests.rigs.servers import Databases, run_sql
from tests.rigs.workers import until
from tests.transaction.emulation.shop import INSERT, SCHEMA, Note, Shop, make_shop, url, writes

__all__ = ["make_shop", "url"]

TENANT = ContextVar("tenant", default="none")
REGION = {"name": "none"}


def rolls_back_a_function(shop):
    with shop.Session() as session:
        session.execute(text("SELECT add_note('undone')"))
        session.rollback()
        session.execute(text("SELECT * FROM public.add_note('kept')"))
        session.commit()


def reads_through_a_function(shop):
    with shop.Session() as session:
        shop.seen.append(session.scalar(text("SELECT count_notes()")))
        writes(shop)


def switches_to_autocommit(shop):
    with closing(shop.engine.raw_connection()) as raw:
        raw.dbapi_connection.autocommit = True
        raw.cursor().execute(INSERT)


def rolls_back_a_raw_connection(shop):
    with closing(shop.engine.raw_connection()) as raw:
        (raw if hasattr(raw, "execute") else raw.cursor()).execute(INSERT)
        raw.rollback()


def nests_savepoints_of_two_sessions(shop):
    with shop.Session.begin() as session, suppress(KeyError), session.begin_nested():
        session.execute(text(INSERT))
        with shop.Session.begin() as helper, suppress(KeyError), helper.begin_nested():
            helper.execute(text(INSERT))
            raise KeyError
        raise KeyError


def sets_a_schema_per_session(shop):
    with shop.Session() as first, shop.Session() as second:
        first.execute(text("SET search_path TO one"))
        second.execute(text("SELECT set_config('search_path', :name, false)"), {"name": "two"})
        shop.seen += [session.scalar(text("SHOW search_path")) for session in (first, second, first)]
    writes(shop)


def commits_a_setting(shop):
    with shop.engine.connect() as connection:
        for value, end in ("7s", connection.commit), ("8s", connection.rollback):
            connection.execute(text(f"SET SESSION statement_timeout = '{value}'"))
            end()
            shop.seen.append(connection.scalar(text("SHOW statement_timeout")))


def disposes_of_the_engine(shop):
    shop.engine.dispose()
    writes(shop)


def indexes_after_commit(shop):
    def index(session):
        shop.seen += [(note.text, TENANT.get()) for note in session.changes + session.info.pop("queue", [])]
        session.changes = None

    event.listen(shop.Session, "before_commit", lambda session: setattr(session, "changes", list(session.new)))
    event.listen(shop.Session, "after_commit", lambda session: (index(session), shop.seen.sort()))
    token = TENANT.set("acme")
    with shop.Session() as session:
        for note in Note(text="a"), Note(text="b"):
            session.add(note)
            session.info.setdefault("queue", []).append(note)
            session.commit()
    TENANT.reset(token)


def rolls_back_a_function_in_a_subquery(shop):
    with shop.Session() as session:
        session.execute(text("SELECT * FROM adds_a_note"))
        session.rollback()
        writes(shop)


def rolls_back_a_driver_call(shop):
    with closing(shop.engine.raw_connection()) as raw:
        if hasattr(raw, "lobject"):
            raw.lobject(mode="wb").write(b"x")
        else:
            list(raw.cursor().stream("SELECT lo_create(0)"))
        raw.rollback()
    with shop.Session() as session:
        shop.seen.append(session.scalar(text("SELECT count(*) FROM pg_largeobject_metadata")))


def recovers_from_a_failed_read(shop):
    with shop.Session() as session:
        with suppress(Exception):
            session.execute(text("SELECT 1 / 0"))
        session.rollback()
    writes(shop)


def locks_a_row_while_a_helper_writes(shop):
    writes(shop)
    with shop.Session() as session:
        session.execute(text("SELECT id FROM notes FOR UPDATE"))
        writes(shop)
        with session.begin_nested():
            session.execute(text("SELECT count(*) FROM notes"))
        writes(shop)


def commits_in_a_psycopg_block(shop):
    with closing(shop.engine.raw_connection()) as raw:
        if hasattr(raw, "pipeline"):
            with raw.transaction():
                raw.execute(INSERT)
            with suppress(KeyError), raw.transaction():
                raw.execute(INSERT)
                raise KeyError


def show_tenant(shop):
    with shop.Session() as session:
        shop.seen.append(session.scalar(text("SELECT coalesce(current_setting('app.tenant', true), '')")))


def sets_a_local_tenant_with_bound_arguments(shop):
    for tenant in ("acme", "globex"):
        with shop.Session.begin() as session:
            session.execute(select(func.set_config("app.tenant", tenant, True)))
            show_tenant(shop)
            shop.seen.append(session.scalar(select(func.current_setting("app.tenant"))))
    with shop.Session() as session:
        session.execute(select(func.set_config("app.tenant", "initech", True)))
    show_tenant(shop)


def rolls_back_a_setting_after_a_helper(shop):
    with shop.Session() as session:
        session.execute(text("SET app.tenant = 'acme'"))
        writes(shop)
    show_tenant(shop)


def uses_other_rows_in_a_thread(shop):
    def work():
        with shop.Session.begin() as session:
            shop.seen.append(session.scalar(text("SELECT count(*) FROM notes WHERE text = :text"), {"text": "b"}))

    writes(shop)
    with ThreadPoolExecutor() as threads:
        threads.submit(work).result()


def rolls_back_bulk_writes(shop):
    for end in ("rollback", "commit"):
        with closing(shop.engine.raw_connection()) as raw:
            cursor = raw.cursor()
            if hasattr(cursor, "copy_from"):
                cursor.copy_from(io.StringIO(f"copied before {end}\n"), "notes", columns=["text"])
            else:
                with cursor.copy("COPY notes (text) FROM STDIN") as copy:
                    copy.write_row([f"copied before {end}"])
            cursor.executemany("SELECT add_note(%s)", [[end], [end]])
            getattr(raw, end)()


def sets_a_tenant_in_listeners(shop):
    def set_tenant(session, transaction, connection):
        if tenant := session.info.get("tenant"):
            connection.exec_driver_sql(f"SET LOCAL app.tenant = '{tenant}'")

    event.listen(shop.Session, "after_begin", set_tenant)
    with shop.Session(info={"tenant": "acme"}) as session:
        for _ in range(2):
            session.execute(text("SELECT add_note(current_setting('app.tenant'))"))
            session.commit()
            show_tenant(shop)


def tries_different_locks(shop):
    with shop.Session() as first, shop.Session() as second:
        for key, session in enumerate((first, second)):
            shop.seen.append(session.scalar(select(func.pg_try_advisory_xact_lock(key))))


def rolls_back_psycopg2_calls(shop):
    for end in ("rollback", "commit"):
        with closing(shop.engine.raw_connection()) as raw:
            if hasattr(cursor := raw.cursor(), "copy_expert"):
                cursor.copy_expert("COPY notes (text) FROM STDIN", io.StringIO(f"copied before {end}\n"))
                cursor.callproc("add_note", [f"called before {end}"])
                cursor.copy_to(copied := io.StringIO(), "notes", columns=["text"])
                shop.seen += sorted(copied.getvalue().splitlines())
            getattr(raw, end)()


def switches_to_autocommit_by_method(shop):
    with closing(shop.engine.raw_connection()) as raw:
        raw.set_autocommit(True) if hasattr(raw, "pgconn") else raw.set_isolation_level(0)
        raw.cursor().execute(INSERT)


def releases_an_unknown_savepoint(shop):
    with shop.Session() as session, pytest.raises(DBAPIError, match='"unknown" does not exist'):
        session.execute(text("RELEASE SAVEPOINT unknown"))
    writes(shop)


def releases_a_savepoint_after_a_function(shop):
    for end in ("rollback", "commit"):
        with shop.Session() as session:
            with session.begin_nested():
                session.execute(text("SELECT 1"))
                show_tenant(shop)
                session.execute(select(func.add_note(end)))
            getattr(session, end)()


def rolls_back_a_direct_statement(shop):
    for end in ("rollback", "commit"):
        with shop.Session() as session:
            row = DirectSql.of(session).first_row("INSERT INTO notes (text) VALUES (%(n)s) RETURNING text", {"n": end})
            shop.seen.append(row[0])
            getattr(session, end)()


def reads_a_table_of_the_same_name_in_another_database(shop):
    writes(shop)
    with create_engine(shop.engine.url.set(database="postgres"), poolclass=NullPool).connect() as connection:
        shop.seen.append(connection.scalar(text("WITH notes AS (SELECT 7 AS n) SELECT n FROM notes")))


def locks_another_table_in_a_thread(shop):
    def work():
        with shop.Session.begin() as session:
            shop.seen.append(session.scalar(text("SELECT n FROM counter FOR UPDATE")))

    writes(shop)
    with ThreadPoolExecutor() as threads:
        threads.submit(work).result()


@pytest.mark.slow
@pytest.mark.parametrize(
    "body",
    [
        rolls_back_a_function,
        reads_through_a_function,
        switches_to_autocommit,
        rolls_back_a_raw_connection,
        nests_savepoints_of_two_sessions,
        sets_a_schema_per_session,
        commits_a_setting,
        disposes_of_the_engine,
        indexes_after_commit,
        rolls_back_a_function_in_a_subquery,
        rolls_back_a_driver_call,
        recovers_from_a_failed_read,
        locks_a_row_while_a_helper_writes,
        commits_in_a_psycopg_block,
        sets_a_local_tenant_with_bound_arguments,
        rolls_back_a_setting_after_a_helper,
        uses_other_rows_in_a_thread,
        rolls_back_bulk_writes,
        sets_a_tenant_in_listeners,
        tries_different_locks,
        rolls_back_psycopg2_calls,
        switches_to_autocommit_by_method,
        releases_an_unknown_savepoint,
        releases_a_savepoint_after_a_function,
        rolls_back_a_direct_statement,
        reads_a_table_of_the_same_name_in_another_database,
        locks_another_table_in_a_thread,
    ],
)
def test_job_matches_plain_function(make_shop, body):
    plain, job = make_shop(), make_shop()
    body(plain)
    expected = plain.take_notes()
    job.apply(body)
    assert job.take_notes() == expected
    job.seen.clear()
    show_tenant(job)
    assert job.seen == [""], "a later task has the job's tenant"


def reset_all(connection, *_):
    connection.cursor().execute("RESET ALL")
    connection.commit()


def discard_all(connection, *_):
    connection.rollback()
    connection.autocommit = True
    connection.cursor().execute("DISCARD ALL")
    connection.autocommit = False


@pytest.mark.parametrize(
    ("options", "listener", "inherited"),
    [
        ({"poolclass": NullPool}, None, ""),
        ({}, None, "acme"),
        ({}, ("checkin", lambda *_: None), "acme"),
        ({}, ("checkin", reset_all), ""),
        ({}, ("reset", discard_all), ""),
    ],
)
def test_next_session_inherits_a_setting_only_if_the_pool_passes_it_on(make_shop, options, listener, inherited):
    def body(shop):
        with shop.Session.begin() as session:
            session.execute(text("SET app.tenant = 'acme'"))
        show_tenant(shop)

    plain, job = make_shop(**options), make_shop(**options)
    for shop in (plain, job) if listener else ():
        event.listen(shop.engine, *listener)
    body(plain)
    job.apply(body)
    assert job.seen == plain.seen == [inherited]


def test_listener_cannot_silently_see_a_later_global(make_shop):
    def commits_for_each_region(shop):
        for REGION["name"] in ("eu", "us"):
            writes(shop)

    shop = make_shop()
    event.listen(shop.Session, "after_commit", lambda session: shop.seen.append(REGION["name"]))
    with pytest.raises(TransactionRefused, match=r"reads the global REGION\['name'\].*atomic=False"):
        shop.apply(commits_for_each_region)
    assert shop.take_notes() == []


def test_threads_that_share_the_job_cannot_both_lock_rows(make_shop):
    def lock(shop, then):
        with shop.Session.begin() as session:
            session.execute(text("SELECT id FROM notes FOR UPDATE"))
            then()

    def body(shop):
        context = copy_context()
        with ThreadPoolExecutor() as threads:
            lock(shop, lambda: threads.submit(context.run, lock, shop, list).result())

    with pytest.raises(TransactionRefused, match=r"concurrent sessions.*atomic=False"):
        make_shop().apply(body)


@pytest.mark.parametrize(
    "query", ["SELECT pg_try_advisory_xact_lock(1)", "SELECT id FROM notes FOR UPDATE SKIP LOCKED"]
)
def test_two_sessions_cannot_both_win_a_lock(make_shop, query):
    def body(shop):
        with shop.Session() as first, shop.Session() as second:
            first.execute(text(query))
            second.execute(text(query))

    with pytest.raises(TransactionRefused, match=r"concurrent sessions.*atomic=False"):
        make_shop().apply(body)


@pytest.mark.parametrize("statement", ["SELECT count(*) FROM notes", "UPDATE notes SET text = 'b'"])
def test_thread_cannot_silently_miss_the_rows_of_the_job(make_shop, statement):
    def work(shop):
        with shop.Session.begin() as session:
            session.execute(text(statement))

    def body(shop):
        writes(shop)
        threads.submit(work, shop).exception()

    with ThreadPoolExecutor(1) as threads:
        threads.submit(list).result()  # its thread predates the job
        with pytest.raises(TransactionRefused, match=r"(cannot see|wrote from another thread).*atomic=False"):
            make_shop().apply(body)


@pytest.mark.slow
def test_read_of_a_standby_fails_only_for_rows_that_the_job_has_written(servers):
    primary, standby = servers.own_postgres(), servers.own_postgres()
    url = make_url(Databases(primary.url).make()).set(drivername="postgresql+psycopg2")
    run_sql(url.set(drivername="postgresql").render_as_string(False), f"{SCHEMA}; CREATE TABLE rates (n int)")
    primary.stop(), standby.stop()
    subprocess.run(["cp", "-aT", primary.data, standby.data], check=True)
    (standby.data / "standby.signal").touch()
    standby.password = primary.password
    primary.start(), standby.start()
    shop, replica = Shop(url), create_engine(url.set(port=standby.port), isolation_level="AUTOCOMMIT")

    def write_and_read(table, shop):
        writes(shop)
        with replica.connect() as connection:
            connection.execute(text(f"SELECT count(*) FROM {table}"))

    try:
        shop.apply(partial(write_and_read, "rates"))
        shop.apply(partial(write_and_read, "notes WHERE text = 'b'"))
        with pytest.raises(TransactionRefused, match=r"read public\.notes.*allow_stale_reads"):
            shop.apply(partial(write_and_read, "notes"))
        with replica.connect() as connection:
            shop.apply(lambda shop: shop.seen.append(connection.scalar(text("SELECT count(*) FROM notes"))))
        assert shop.take_notes() == ["a", "a", 0]
    finally:
        replica.dispose(), shop.engine.dispose(), shop.harness.close()
        servers.discard(primary), servers.discard(standby)


@pytest.mark.parametrize(
    "options", [{"isolation_level": "AUTOCOMMIT"}, {"execution_options": {"isolation_level": "AUTOCOMMIT"}}]
)
def test_autocommit_engine_needs_no_commit(make_shop, options):
    def write(shop):
        with shop.engine.connect() as connection:
            connection.execute(text(INSERT))

    shop = make_shop(**options)
    shop.apply(write)
    with pytest.raises(ZeroDivisionError):
        shop.apply(lambda shop: (write(shop), 1 / 0))
    shop.apply(write)
    assert shop.take_notes() == ["a", "a"]


def test_rollback_does_not_silently_undo_a_function_of_another_session(make_shop):
    def interleave(shop):
        with shop.Session() as session, shop.Session.begin() as helper:
            session.execute(text(INSERT))
            helper.execute(text("SELECT add_note('committed')"))

    with pytest.raises(TransactionRefused, match="after another session had written"):
        make_shop().apply(interleave)


def test_changes_that_the_task_abandons_are_not_committed(make_shop):
    def transfer(shop):
        with suppress(KeyError):
            shop.scoped.add(Note(text="debit"))
            shop.scoped.add(Note(text={}["credit"]))
            shop.scoped.commit()

    shop = make_shop()
    with pytest.raises(TransactionRefused, match="neither committed nor rolled back"):
        shop.apply(transfer)
    assert shop.take_notes() == []


def test_base_class_may_commit_for_the_task(make_shop):
    class Committing(Task):
        def __call__(self):
            with shop.scoped.begin():
                self.run()
                shop.scoped.add(Note(text="audit"))

    shop = make_shop()
    shop.harness.app.Task = Committing
    shop.apply(lambda shop: shop.scoped.add(Note(text="a")))
    assert shop.take_notes() == ["a", "audit"]


def test_base_class_may_roll_back_only_with_deferred_commits(make_shop):
    class DryRun(Task):
        def __call__(self):
            self.run()
            shop.scoped.rollback()

    shop = make_shop()
    shop.harness.app.Task = DryRun
    shop.apply(lambda shop: shop.scoped.add(Note(text="a")))
    with pytest.raises(TransactionRefused, match="defer_commits=True"):
        shop.apply(lambda shop: shop.scoped.add(Note(text="a")), defer_commits=False)
    assert shop.take_notes() == []


def test_local_role_does_not_apply_to_the_fence(make_shop):
    def restricted(shop):
        writes(shop)
        with shop.Session.begin() as session:
            session.execute(text("SET LOCAL ROLE pg_monitor"))
        shop.job.checkpoint(1)
        with shop.Session.begin() as session:
            session.execute(text("SET LOCAL ROLE pg_monitor"))
        shop.harness.app.send_task("notify")

    shop = make_shop()
    shop.apply(restricted)
    assert shop.take_notes() == ["a"]


def test_send_task_keeps_the_tenant(make_shop):
    shop, tenant = make_shop(), uuid4().hex
    shop.apply(lambda shop: shop.harness.app.send_task("notify", tenant=tenant))
    with shop.engine.connect() as connection:
        assert tenant in connection.scalars(text("SELECT tenant FROM core.inbox")).all()


def test_commit_waits_for_the_probe_of_a_thread(make_shop):
    shop, threads = make_shop(), []

    def body(shop):
        writes(shop)
        transaction = current_transaction()
        lock, transaction.lock = transaction.lock, Turnstile(transaction.lock, lambda: blocker.rollback())

        def probe():
            with lock:
                transaction.raw.run("SELECT pg_advisory_xact_lock(44)")

        threads.append(threading.Thread(target=probe))
        threads[0].start()
        until(lambda: get_status(transaction.raw) == TxStatus.BUSY)

    with shop.engine.connect() as blocker:
        blocker.execute(select(func.pg_advisory_xact_lock(44)))
        try:
            shop.apply(body)
        finally:
            blocker.rollback()
            threads[0].join()
    assert shop.take_notes() == ["a"]


class Turnstile(NamedTuple):
    """A lock that calls `on_wait` before it is acquired."""

    lock: Any
    on_wait: Any

    def __enter__(self):
        self.on_wait()
        self.lock.acquire()

    def __exit__(self, *_):
        self.lock.release()


def test_job_fails_if_it_commits_the_connection_of_a_creator_after_a_rollback(make_shop, url):
    def body(shop):
        writes(shop)
        driver = unwrap(current_transaction().raw)
        driver.rollback()
        driver.cursor().execute("INSERT INTO notes (text) VALUES ('unfenced')")
        driver.commit()

    dsn = url.set(drivername="postgresql").render_as_string(hide_password=False)
    shop = make_shop(creator=lambda: shop.engine.dialect.loaded_dbapi.connect(dsn))
    with pytest.raises(TransactionRefused, match="atomic=False"):
        shop.apply(body)
    assert "a" not in shop.take_notes()


def test_connection_may_be_a_tracing_proxy(make_shop):
    shop = make_shop()

    @event.listens_for(shop.engine, "connect")
    def trace(connection, record):
        record.dbapi_connection = wrapt.ObjectProxy(connection)

    shop.apply(writes)
    assert shop.take_notes() == ["a"]


@pytest.mark.parametrize("name", ["connect", "engine_connect"])
@pytest.mark.parametrize("ending", ["commit", "rollback"])
def test_listener_on_the_engine_class_does_not_end_the_transaction(make_shop, name, ending):
    def set_up(connection, *_):
        if name == "engine_connect":
            connection.exec_driver_sql("SELECT 1")
        getattr(connection, ending)()

    def body(shop):
        writes(shop)
        shop.job.checkpoint(1)
        writes(shop)

    shop = make_shop()
    event.listen(Engine, name, set_up)
    try:
        shop.apply(body)
    finally:
        event.remove(Engine, name, set_up)
    assert shop.take_notes() == ["a", "a"]


def asks_for_an_isolation_level(shop):
    with shop.engine.connect().execution_options(isolation_level="SERIALIZABLE") as connection:
        connection.execute(text("SELECT 1"))


def computes_the_name_of_a_setting(shop):
    with shop.Session.begin() as session:
        session.execute(text("SELECT set_config('app.' || 'tenant', 'acme', true)"))


def rolls_back_to_a_savepoint_after_a_helper(shop):
    with shop.Session.begin() as session, suppress(KeyError), session.begin_nested():
        session.execute(text(INSERT))
        writes(shop)
        raise KeyError


def rolls_back_a_read_after_another_driver_call(shop):
    with closing(shop.engine.raw_connection()) as raw, shop.Session() as reader:
        reader.execute(text("SELECT 1"))
        unwrap(raw.dbapi_connection).cursor().execute(INSERT)


def abandons_a_raw_connection(shop):
    shop.seen.append(raw := shop.engine.raw_connection())
    raw.cursor().execute(INSERT)


def swallows_a_rejected_commit(shop):
    with suppress(Exception):
        current_transaction().raw.cursor().execute("SELECT 1; END")


def raises_after_a_rollback_of_the_driver(shop):
    unwrap(current_transaction().raw).rollback()
    raise ConnectionError("This error alone would be retried.")


def read_elsewhere(query, shop):
    with create_engine(shop.engine.url, poolclass=NullPool).connect() as connection:
        connection.execute(text(query))


@pytest.mark.parametrize(
    ("body", "message"),
    [
        (asks_for_an_isolation_level, "isolation_level='SERIALIZABLE'"),
        (computes_the_name_of_a_setting, r"pass the name to set_config\(\) as a string literal"),
        (rolls_back_to_a_savepoint_after_a_helper, "after another session had written"),
        (rolls_back_a_read_after_another_driver_call, "after another session had written"),
        (abandons_a_raw_connection, "neither committed nor rolled back"),
        (swallows_a_rejected_commit, "may not commit its connection"),
        (raises_after_a_rollback_of_the_driver, "has ended while the handler ran"),
        (partial(read_elsewhere, "SELECT id FROM notes FOR SHARE"), r"read public\.notes"),
        (partial(read_elsewhere, "SELECT 1 / (1 - count(*)) FROM notes"), r"read public\.notes"),
    ],
)
def test_unsafe_handler_is_rejected_and_writes_nothing(make_shop, body, message):
    shop = make_shop()
    with pytest.raises(TransactionRefused, match=message):
        shop.apply(lambda shop: (writes(shop), body(shop)))
    while shop.seen:
        shop.seen.pop().close()
    assert shop.take_notes() == []


def test_connection_cannot_be_used_after_its_job(make_shop):
    shop = make_shop()
    shop.apply(lambda shop: shop.seen.append(shop.engine.raw_connection()))
    with closing(shop.seen.pop()) as raw:
        with pytest.raises(UsageError, match="inside a job that has ended"):
            raw.cursor().execute(INSERT)
        shop.apply(lambda shop: (writes(shop), raw.commit(), raw.rollback()))
    assert shop.take_notes() == ["a"]


def test_on_begin_applies_to_every_session_and_outlasts_their_transactions(make_shop):
    def on_begin(session, tenant):
        session.execute(text("SET LOCAL app.tenant = 'acme'"))
        session.execute(text("INSERT INTO notes (text) VALUES ('began')"))

    def body(shop):
        for end in (shop.scoped.rollback, shop.scoped.commit, partial(shop.job.checkpoint, 1)):
            shop.scoped.execute(text("SELECT add_note(current_setting('app.tenant'))"))
            end()
            show_tenant(shop)

    shop = make_shop()
    shop.harness.app.conf.harness_on_begin = on_begin
    shop.apply(body)
    show_tenant(shop)
    assert shop.take_notes() == ["acme", "acme", "began", "began", "acme", "acme", "acme", ""]


@pytest.mark.parametrize("failure", ["SELECT 1", "SELECT 1 / 0"])
def test_failed_job_frees_the_advisory_lock_that_it_had_released(make_shop, failure):
    def body(shop):
        for statement in ("SELECT pg_advisory_lock(45)", INSERT, "SELECT pg_advisory_unlock(45)", failure):
            shop.scoped.execute(text(statement))
        raise ValueError

    shop = make_shop()
    with shop.engine.connect() as other:
        with pytest.raises((ValueError, DBAPIError)):
            shop.apply(body)
        until(lambda: other.scalar(select(func.pg_try_advisory_xact_lock(45))))
    assert shop.take_notes() == []
