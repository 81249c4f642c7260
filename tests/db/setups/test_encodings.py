"""A failure becomes a dead letter in a database of any encoding."""

import json
import secrets
from itertools import filterfalse

import pytest
from sqlalchemy import NullPool, create_engine

from harness.db.direct import first_row
from harness.db.encoding import Charset
from harness.db.urls import with_driver
from harness.schema.migrations import upgrade
from tests.db.setups.deployment import Shop, count, create_accounts
from tests.rigs.servers import run_sql, with_database
from tests.rigs.workers import until

COMPLAINT = "connexion refusée: 拒否 🙁"
JOB_ID = "café-注文"


@pytest.fixture
def encoded(postgres_url, encoding):
    name = f"encoded_{secrets.token_hex(4)}"
    run_sql(postgres_url, f"CREATE DATABASE {name} TEMPLATE template0 ENCODING '{encoding}' LOCALE 'C'")
    yield with_database(postgres_url, name)
    run_sql(postgres_url, f"DROP DATABASE {name} WITH (FORCE)")


@pytest.mark.parametrize("broker", ["redis", "postgresql"])
@pytest.mark.parametrize(
    ("layer", "encoding"),
    [(layer, name) for layer in ("sessions", "asyncpg", "django") for name in ("SQL_ASCII", "LATIN1")],
)
def test_failures_become_dead_letters_with_intact_messages(layer, encoding, broker, encoded, redis_url, tmp_path):
    upgrade(encoded)
    create_accounts(encoded)
    reader = f"{encoded}?client_encoding=UTF8"
    on_redis = {"SHOP_BROKER": redis_url, "SHOP_QUEUE": "店"} if broker == "redis" else {}
    shop = Shop(layer, encoded, tmp_path, **on_redis)
    shop.send(f"""
credit.apply_async((8, {COMPLAINT!r}), task_id="short")
credit.apply_async((8, "x" + {COMPLAINT!r} * 10_000), task_id="long")
credit.apply_async((8, "x" + "é" * 999), task_id={JOB_ID!r}, headers={{"harness_tenant": "株式会社"}})
flaky.apply_async(({COMPLAINT!r},), task_id={JOB_ID!r})
plain.apply_async(({COMPLAINT!r},), task_id={JOB_ID!r})
credit.delay({COMPLAINT!r})
for _ in range(2):
    credit.apply_async((7,), task_id="健康")
""")

    with shop.worker() as worker:
        until(lambda: count(reader, "core.dead_letters") == 6 and count(reader, "accounts WHERE points > 0"), 60)
        [(error, body)] = run_sql(reader, "SELECT error_message, body FROM core.dead_letters WHERE job_id = 'short'")
        [(retried,)] = run_sql(reader, "SELECT error_message FROM core.dead_letters WHERE task = 'shop.flaky'")
        assert "shop.credit" in shop.run("dead-letters causes").stdout
        assert "shop.flaky" in shop.run(f"job {JOB_ID}").stdout
        run_sql(reader, "INSERT INTO accounts VALUES (8, 0)")
        shop.run("dead-letters replay --task shop.credit --reason permanent --note réparé… --yes")
        until(lambda: count(reader, "core.dead_letters WHERE resolved_at IS NOT NULL") == 3, 60)

    in_latin1 = "connexion refusée: <U+62D2><U+5426> <U+1F641>"
    in_sql_ascii = in_latin1.replace("é", "<U+00E9>") if layer == "sessions" else COMPLAINT  # the others send UTF-8
    assert error == (in_latin1 if encoding == "LATIN1" else in_sql_ascii)
    assert json.loads(bytes(body))[0] == [8, COMPLAINT]
    assert retried.startswith(JOB_ID.encode().hex())
    assert run_sql(reader, "SELECT points FROM accounts ORDER BY id") == [(1,), (3,)]
    assert [each for each in ("UnicodeE", "has no equivalent", "unsupported Unicode") if each in worker.text()] == []


@pytest.mark.parametrize("broker", ["redis", "postgresql"])
@pytest.mark.parametrize("encoding", ["SQL_ASCII"])
def test_job_options_work_with_escaped_names_and_secrets_stay_masked(broker, encoded, redis_url, tmp_path):
    upgrade(encoded)
    shop = Shop(
        "sessions", encoded, tmp_path, SHOP_OPTIONS="1", SHOP_BROKER=redis_url if broker == "redis" else "harness://"
    )
    shop.send("""
for name in OPTIONS:
    for password in ("sésame-ouvre", "sésame-ouvre!"):
        app.tasks[name].apply_async((password,), task_id=f"é{len(password)}", headers={"harness_tenant": "é"})
""")

    with shop.worker() as worker:
        until(lambda: count(encoded, "core.processed_jobs WHERE state IN ('done', 'dead')") == 12, 60)

    assert run_sql(encoded, "SELECT job_id, reason FROM core.dead_letters") == [("<U+00E9>13", "permanent")] * 6
    shown = shop.run("dead-letters show 1 --full").stdout
    assert "* was rejected" in shown
    assert "ouvre" not in shown
    assert "Unicode" not in worker.text()


def test_postgresql_accepts_every_character_that_is_left_unescaped(postgres_url):
    names = "SELECT pg_encoding_to_char(id) FROM generate_series(1, 34) id"  # those that a database can have
    for name in {name for (name,) in run_sql(postgres_url, names)} - {"", "UTF8", "MULE_INTERNAL"}:
        kept = "".join(filter(Charset(name, "UTF8").has, map(chr, range(0x80, 0x10000))))

        assert kept
        assert run_sql(postgres_url, "SELECT length(convert_to(%s, %s), %s)", kept, name, name) == [(len(kept),)]


@pytest.mark.parametrize("name", ["EUC_CN", "EUC_JIS_2004", "EUC_JP", "EUC_KR", "EUC_TW"])
def test_no_character_that_postgresql_can_store_is_escaped(name, postgres_url):
    escaped = [*filterfalse(Charset(name, "UTF8").has, map(chr, [*range(0x80, 0xD800), *range(0xE000, 0x10000)]))]
    storable = """
        CREATE FUNCTION pg_temp.survives(letter text, encoding name) RETURNS boolean LANGUAGE plpgsql AS $$
        BEGIN
            RETURN convert_from(convert_to(letter, encoding), encoding) IS NOT NULL;
        EXCEPTION WHEN data_exception THEN
            RETURN false;
        END $$;
        SELECT letter FROM unnest(%s) letter WHERE pg_temp.survives(letter, %s)"""

    assert run_sql(postgres_url, storable, escaped, name) == []


@pytest.mark.parametrize(
    ("encoding", "client", "job_id"),
    [
        ("EUC_JP", "UTF8", "髙橋①"),
        ("EUC_KR", "EUC_KR", "똠"),
        ("UTF8", "SJIS", "①"),
        ("LATIN1", "LATIN1", "é<U+00E9>"),
    ],
)
def test_name_that_needs_no_escape_is_written_and_read_unchanged(encoded, client, job_id):
    url = f"{encoded}?client_encoding={client}"
    run_sql(url, "CREATE TABLE fences AS SELECT %s AS id", job_id)

    with create_engine(with_driver(url), poolclass=NullPool).connect() as connection:
        assert first_row(connection, "SELECT count(*) FROM fences WHERE id = %(id)s", {"id": job_id}) == (1,)
        assert first_row(connection, "SELECT id FROM fences", {}) == (job_id,)
