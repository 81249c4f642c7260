"""Unchanged SQLAlchemy code leaves the same data in a job with `defer_commits` as in a plain function."""

from contextlib import closing, suppress
from contextvars import ContextVar
from uuid import uuid4

import pytest
import wrapt
from celery import Celery, Task
from sqlalchemy import Engine, create_engine, event, make_url, orm, text

from harness import Harness, Job
from harness.core.errors import TransactionRefused

TENANT = ContextVar("tenant", default="none")
INSERT = "INSERT INTO notes (text) VALUES ('a')"
SCHEMA = """
CREATE TABLE notes (id serial PRIMARY KEY, text text);
CREATE FUNCTION add_note(text) RETURNS void LANGUAGE sql AS 'INSERT INTO notes (text) VALUES ($1)';
CREATE FUNCTION count_notes() RETURNS bigint LANGUAGE sql AS 'SELECT count(*) FROM notes'
"""


class Note(orm.declarative_base()):
    __tablename__ = "notes"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    text: orm.Mapped[str]


class Shop:
    def __init__(self, url, **options):
        self.engine = create_engine(url, **options)
        self.Session = orm.sessionmaker(self.engine)
        self.scoped = orm.scoped_session(self.Session)
        app = Celery("shop", broker="memory://", backend="cache+memory://", set_as_current=False)
        self.harness = Harness(app, sessions=self.scoped)
        self.seen = []

    def apply(self, body, defer_commits=True):
        def run(job: Job):
            self.job = job
            body(self)

        self.harness.job(name=uuid4().hex, shared=False, defer_commits=defer_commits)(run).apply(throw=True)

    def take_notes(self):
        with self.engine.begin() as connection:
            return sorted(connection.scalars(text("DELETE FROM notes RETURNING text"))) + self.seen


@pytest.fixture(scope="module")
def url(servers):
    made = servers.databases().make()
    engine = create_engine(make_url(made).set(drivername="postgresql+psycopg2"))
    with engine.begin() as connection:
        connection.exec_driver_sql(SCHEMA)
    engine.dispose()
    yield engine.url
    servers.databases().drop(made)


@pytest.fixture(params=["psycopg2", "psycopg"])
def make_shop(request, url):
    shops = []

    def make(**options):
        shops.append(Shop(url.set(drivername=f"postgresql+{request.param}"), **options))
        return shops[-1]

    yield make
    for shop in shops:
        shop.scoped.remove()
        shop.take_notes()
        shop.engine.dispose()
        shop.harness.database.dispose()


def writes(shop):
    with shop.Session.begin() as session:
        session.add(Note(text="a"))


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
    ],
)
def test_job_matches_plain_function(make_shop, body):
    plain, job = make_shop(), make_shop()
    body(plain)
    expected = plain.take_notes()
    job.apply(body)
    assert job.take_notes() == expected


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
