"""A job's lasting write to a server other than PostgreSQL is refused. The libraries campaign uses a real MySQL."""

import logging
from contextlib import nullcontext

import pytest
from sqlalchemy import NullPool, create_engine

from harness import TransactionRefused
from harness.transaction.misuse.other_vendors import Durability, OtherVendor
from tests.transaction.emulation.shop import make_shop, url

__all__ = ["make_shop", "url"]


@pytest.mark.parametrize(
    ("sql", "expected"),
    [
        ("INSERT INTO `ids` VALUES (1)", Durability.none),
        ("insert ignore into ids select id from posts", Durability.none),
        ("UPDATE ids SET id = 2", Durability.none),
        ("DELETE FROM ids WHERE id = 1", Durability.none),
        ("CREATE INDEX by_id ON ids (id)", Durability.none),
        ("DROP TEMPORARY TABLE IF EXISTS other", Durability.none),
        ("INSERT INTO #ids VALUES (1)", Durability.none),
        ("ALTER SESSION SET TIMEZONE = 'UTC'", Durability.none),
        ("CALL report(1)", Durability.unknown),
        ("INSERT INTO posts SELECT id FROM ids", Durability.lasting),
        ("INSERT INTO ids_archive VALUES (1)", Durability.lasting),
        ("REPLACE INTO posts VALUES (1)", Durability.lasting),
        ("UPDATE ids JOIN posts USING (id) SET posts.paid = 1", Durability.lasting),
        ("DROP TABLE ids, posts", Durability.lasting),
        ("DELETE FROM ids; DELETE FROM posts", Durability.lasting),
    ],
)
def test_only_a_write_that_outlasts_the_session_is_lasting(sql, expected):
    vendor = OtherVendor("mysql", is_in_memory=False, temporary_tables=set())
    assert vendor.note_write("CREATE TEMPORARY TABLE IF NOT EXISTS ids (id int)") is Durability.none
    assert vendor.note_write(sql) is expected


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
