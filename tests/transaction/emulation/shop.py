"""An application whose jobs open their own sessions, on each synchronous driver."""

from uuid import uuid4

import pytest
from celery import Celery
from sqlalchemy import create_engine, make_url, orm, text

from harness import Harness, Job

INSERT = "INSERT INTO notes (text) VALUES ('a')"
SCHEMA = """
CREATE TABLE notes (id serial PRIMARY KEY, text text);
CREATE FUNCTION add_note(text) RETURNS void LANGUAGE sql AS 'INSERT INTO notes (text) VALUES ($1)';
CREATE FUNCTION count_notes() RETURNS bigint LANGUAGE sql AS 'SELECT count(*) FROM notes';
CREATE TABLE counter AS SELECT 7 AS n;
CREATE VIEW adds_a_note AS SELECT 1 AS n WHERE add_note('by a view')::text = ''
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
