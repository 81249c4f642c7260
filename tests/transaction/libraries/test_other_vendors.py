"""A job's lasting write to a server other than PostgreSQL is refused. The libraries campaign uses a real MySQL."""

import logging
from contextlib import nullcontext

import pytest
from sqlalchemy import NullPool, create_engine

from harness import TransactionRefused
from harness.transaction.misuse.other_vendors import Durability, OtherVendor
from tests.transaction.emulation.shop import make_shop, url

__all__ = ["make_shop", "url"]


def describe(name):
    tables = set()
    return OtherVendor(name, is_in_memory=False, get_temporary_tables=lambda: tables)


@pytest.mark.parametrize(
    ("sql", "expected"),
    [
        ("INSERT INTO `ids` VALUES (1)", Durability.none),
        ("insert ignore into ids select id from posts", Durability.none),
        ("UPDATE ids SET id = 2", Durability.none),
        ("DELETE FROM ids WHERE id = 1", Durability.none),
        ("CREATE INDEX by_id ON ids (id)", Durability.none),
        ("DROP TEMPORARY TABLE IF EXISTS other", Durability.none),
        ("ALTER SESSION SET TIMEZONE = 'UTC'", Durability.none),
        ("-- don't keep\nINSERT INTO ids VALUES (1)", Durability.none),
        ("/* report */ UPDATE `ids` i SET i.id = 2", Durability.none),
        ("SELECT id FROM posts # only reads; do not cache", Durability.none),
        (r"SELECT 'it\'s broken; update it'", Durability.none),
        (r'SELECT "a \"quote; delete it", `odd; drop` FROM posts', Durability.none),
        ("CALL report(1)", Durability.unknown),
        ("INSERT INTO posts SELECT id FROM ids", Durability.lasting),
        ("INSERT INTO ids_archive VALUES (1)", Durability.lasting),
        ("REPLACE INTO posts VALUES (1)", Durability.lasting),
        ("# post it\nINSERT INTO posts VALUES (1)", Durability.lasting),
        (r"SELECT 'it\'s'; DELETE FROM posts WHERE note = 'x'", Durability.lasting),
        ("SELECT 1--1; DELETE FROM posts", Durability.lasting),
        ("UPDATE ids, posts SET paid = 1", Durability.lasting),
        ("UPDATE ids JOIN posts USING (id) SET posts.paid = 1", Durability.lasting),
        ("DROP TABLE ids, posts", Durability.lasting),
        ("DELETE FROM ids; DELETE FROM posts", Durability.lasting),
    ],
)
def test_only_a_write_that_outlasts_the_session_is_lasting(sql, expected):
    vendor = describe("mysql")
    assert vendor.note_statement("/* scratch */ CREATE TEMPORARY TABLE IF NOT EXISTS ids (id int)") is Durability.none
    assert vendor.note_statement(sql) is expected


@pytest.mark.parametrize(
    ("sql", "expected"),
    [
        ("INSERT INTO #ids VALUES (1)", Durability.none),
        (r"SELECT 'C:\'; DELETE FROM posts WHERE note = 'x'", Durability.lasting),
    ],
)
def test_sql_server_has_neither_mysqls_comments_nor_its_escapes(sql, expected):
    assert describe("mssql").note_statement(sql) is expected


def test_job_can_open_an_engines_first_connection(make_shop, tmp_path):
    engine = create_engine(f"sqlite:///{tmp_path}/ledger.db", poolclass=NullPool)
    # MySQL's dialect asks for its settings like this.
    engine.dialect._get_default_schema_name = lambda connection: connection.exec_driver_sql("SELECT 'main'").scalar()

    def read(shop):
        with engine.connect() as connection:
            shop.seen.append(connection.exec_driver_sql("SELECT 1").scalar())

    (shop := make_shop()).apply(read)
    assert (shop.seen, engine.dialect.default_schema_name) == ([1], "main")


@pytest.mark.parametrize("is_declared", [False, True])
def test_write_to_another_server_is_refused_unless_it_is_declared(make_shop, tmp_path, is_declared):
    engine = create_engine(f"sqlite:///{tmp_path}/ledger.db", poolclass=NullPool)
    with engine.begin() as connection:
        connection.exec_driver_sql("CREATE TABLE posts (id int)")
    engine.dialect.name = "mysql"

    def post(shop):
        with shop.job.outside_transaction() if is_declared else nullcontext(), engine.begin() as connection:
            connection.exec_driver_sql("REPLACE INTO posts VALUES (1)")

    with nullcontext() if is_declared else pytest.raises(TransactionRefused, match=r"job\.outside_transaction"):
        make_shop().apply(post)
    with engine.connect() as connection:
        assert connection.exec_driver_sql("SELECT count(*) FROM posts").scalar() == is_declared


def test_sqlite_in_memory_gets_no_warning(make_shop, caplog):
    def compute(shop):
        with create_engine("sqlite://", poolclass=NullPool).begin() as connection:
            connection.exec_driver_sql("CREATE TABLE sums AS SELECT 7 AS total")
            shop.seen.append(connection.exec_driver_sql("SELECT total FROM sums").scalar())

    (shop := make_shop()).apply(compute)
    assert (shop.seen, [each.message for each in caplog.records if each.levelno >= logging.WARNING]) == ([7], [])
