"""A failure becomes a dead letter in a database of any encoding."""

import json
from functools import partial

import pytest
from sqlalchemy import NullPool, create_engine, text
from sqlalchemy.ext.asyncio import create_async_engine

from harness.db.charsets.encoding import Charset
from harness.db.charsets.encoding_names import normalize_encoding
from harness.db.database import Database
from harness.db.dbapi.direct import first_row
from harness.db.session import guarded
from harness.db.urls import with_driver
from harness.maintenance.batches import BATCH_SIZE
from harness.transaction.sqlalchemy.app_sessions import AppSessions
from tests.db.setups.deployment import Shop, change_url, count, create_accounts
from tests.rigs.servers import Template, run_sql
from tests.rigs.workers import until

COMPLAINT = "connexion refusée: 拒否 🙁"
JOB_ID = "café-注文"


@pytest.fixture
def encoded(servers, encoding):
    """A migrated database in `encoding`."""
    url = servers.databases().make(Template(encoding=encoding))
    yield url
    servers.databases().drop(url)


@pytest.fixture
def empty(servers, encoding):
    """A database in `encoding` without the harness's tables."""
    url = servers.databases().make_empty(encoding)
    yield url
    servers.databases().drop(url)


@pytest.mark.parametrize("broker", ["redis", "postgresql"])
@pytest.mark.parametrize(
    ("layer", "encoding"),
    [(layer, name) for layer in ("sessions", "asyncpg", "django") for name in ("SQL_ASCII", "LATIN1")],
)
def test_failures_become_dead_letters_with_intact_messages(layer, encoding, broker, encoded, redis_url, tmp_path):
    create_accounts(encoded)
    reader = f"{encoded}?client_encoding=UTF8"
    sends_only_ascii = encoding == "SQL_ASCII" and (broker == "postgresql" or layer == "sessions")
    queue = "shop" if sends_only_ascii else "店"
    on_redis = {"SHOP_BROKER": redis_url, "SHOP_QUEUE": queue} if broker == "redis" else {}
    shop = Shop(layer, encoded, tmp_path, **on_redis)
    job_id, healthy_id, tenant = ("order", "healthy", "acme") if sends_only_ascii else (JOB_ID, "健康", "株式会社")
    shop.send(f"""
credit.apply_async((8, {COMPLAINT!r}), task_id="short")
credit.apply_async((8, "x" + {COMPLAINT!r} * 10_000), task_id="long")
credit.apply_async((8, "x" + "é" * 999), task_id={job_id!r}, headers={{"harness_tenant": {tenant!r}}})
flaky.apply_async(({COMPLAINT!r},), task_id={job_id!r})
plain.apply_async(({COMPLAINT!r},), task_id={job_id!r})
credit.delay({COMPLAINT!r})
for _ in range(2):
    credit.apply_async((7,), task_id={healthy_id!r})
""")

    with shop.worker() as worker:
        until(lambda: count(reader, "core.dead_letters") == 6 and count(reader, "accounts WHERE points > 0"), 60)
        [(error, body)] = run_sql(reader, "SELECT error_message, body FROM core.dead_letters WHERE job_id = 'short'")
        [(retried,)] = run_sql(reader, "SELECT error_message FROM core.dead_letters WHERE task = 'shop.flaky'")
        assert "shop.credit" in shop.run("dead-letters causes").stdout
        assert "shop.flaky" in shop.run(f"job {job_id}").stdout
        run_sql(reader, "INSERT INTO accounts VALUES (8, 0)")
        shop.run("dead-letters replay --task shop.credit --reason permanent --note réparé… --yes")
        until(lambda: count(reader, "core.dead_letters WHERE resolved_at IS NOT NULL") == 3, 60)

    in_latin1 = "connexion refusée: <U+62D2><U+5426> <U+1F641>"
    in_sql_ascii = in_latin1.replace("é", "<U+00E9>") if layer == "sessions" else COMPLAINT  # the others send UTF-8
    assert error == (in_latin1 if encoding == "LATIN1" else in_sql_ascii)
    assert json.loads(bytes(body))[0] == [8, COMPLAINT]
    assert retried.startswith(job_id.encode().hex())
    assert run_sql(reader, "SELECT points FROM accounts ORDER BY id") == [(1,), (3,)]
    assert [each for each in ("UnicodeE", "has no equivalent", "unsupported Unicode") if each in worker.text()] == []


@pytest.mark.parametrize(("encoding", "broker"), [("WIN1251", "redis"), ("WIN1251", "postgresql")])
def test_job_options_work_with_escaped_names_and_secrets_stay_masked(broker, encoded, redis_url, tmp_path):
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


@pytest.mark.parametrize("encoding", ["LATIN1"])
def test_escaped_argument_is_masked_only_if_its_sender_hides_it(encoded, tmp_path):
    create_accounts(encoded)
    shop = Shop("sessions", encoded, tmp_path)
    shop.send("""
credit.apply_async((8, "Łódź is closed"), task_id="short")
credit.apply_async((8, "Łódź is closed " * 1000), task_id="long")
credit.apply_async((8, "Łódź is closed"), task_id="hidden", argsrepr="(8, '***')")
""")

    with shop.worker():
        until(lambda: count(encoded, "core.dead_letters") == 3, 60)

    shown = {name: shop.run(f"dead-letters list --job-id {name}").stdout for name in ("short", "long", "hidden")}
    assert [name for name, text in shown.items() if "is closed" in text] == ["short", "long"]


@pytest.mark.parametrize("encoding", ["LATIN1"])
def test_credential_is_masked_across_its_escapes(encoded, tmp_path):
    create_accounts(encoded)
    shop = Shop("sessions", encoded, tmp_path)
    complaint = (
        "Łódź rejected /?password=sesame€ouvre, <token>€ouvre</token> and the password: парольпароль1ouvre twice"
    )
    shop.send(f"credit.delay(8, {complaint!r}); plain.delay([['hasło_password', 'ouvre']])")

    with shop.worker():
        until(lambda: count(encoded, "core.dead_letters") == 2, 60)

    shown = "".join(shop.run(f"dead-letters show {number} --full").stdout for number in (1, 2))
    assert "rejected /?password=********** <token>**********</token> and the password: ********** twice" in shown
    assert "ouvre" not in shown


@pytest.mark.parametrize("encoding", ["UTF8"])
def test_queue_that_resembles_an_escape_keeps_its_name_in_utf8(encoded, redis_url, tmp_path):
    create_accounts(encoded)
    shop = Shop("sessions", encoded, tmp_path, SHOP_BROKER=redis_url, SHOP_QUEUE="caf<U+00E9>")
    shop.send("credit.delay(8)")

    with shop.worker():
        until(lambda: count(encoded, "core.dead_letters"), 60)
        assert run_sql(encoded, "SELECT queue FROM core.dead_letters") == [("caf<U+00E9>",)]
        run_sql(encoded, "INSERT INTO accounts VALUES (8, 0)")
        shop.run("dead-letters replay 1")
        until(lambda: count(encoded, "accounts WHERE points = 1"), 60)


@pytest.mark.parametrize("encoding", ["EUC_JP"])
def test_worker_escapes_only_the_characters_that_postgresql_rejects(encoded, redis_url, tmp_path):
    create_accounts(encoded)
    reader = f"{encoded}?client_encoding=UTF8"
    shop = Shop("django", encoded, tmp_path, SHOP_BROKER=redis_url)
    shop.send("""
credit.apply_async((8, "髙橋🙁"), task_id="①")
plain.apply_async(("髙橋🙁",), task_id="①한")
credit.apply_async((7,), task_id="健康")
""")

    with shop.worker():
        until(lambda: count(reader, "core.dead_letters") == 2 and count(reader, "accounts WHERE points = 1"), 60)

    letters = run_sql(reader, "SELECT job_id, error_message FROM core.dead_letters")
    assert sorted(letters) == [("①", "髙橋<U+1F641>"), ("①<U+D55C>", "髙橋<U+1F641>")]


@pytest.mark.parametrize("name", ["EUC_CN", "EUC_JIS_2004", "EUC_JP", "EUC_KR", "EUC_TW"])
def test_multibyte_encodings_keep_exactly_the_characters_of_postgresql(name, postgres_url):
    characters = [*map(chr, [*range(0x80, 0xD800), *range(0xE000, 0x10000)])]
    storable = """
        CREATE FUNCTION pg_temp.converts(letter text, encoding name) RETURNS boolean LANGUAGE plpgsql AS $$
        BEGIN
            RETURN convert_to(letter, encoding) IS NOT NULL;
        EXCEPTION WHEN data_exception THEN
            RETURN false;
        END $$;
        SELECT letter FROM unnest(%s) letter WHERE pg_temp.converts(letter, %s)"""

    with create_engine(with_driver(postgres_url), poolclass=NullPool).begin() as connection:
        kept = set(filter(Charset(name, "UTF8", partial(first_row, connection)).has, characters))

    assert kept
    assert kept == {letter for (letter,) in run_sql(postgres_url, storable, characters, name)}


def test_single_byte_encodings_keep_exactly_the_characters_of_postgresql(postgres_url):
    names = "SELECT pg_encoding_to_char(id) FROM generate_series(1, 34) id WHERE pg_encoding_max_length(id) = 1"
    characters = """
        CREATE FUNCTION pg_temp.read(code int, encoding name) RETURNS text LANGUAGE plpgsql AS $$
        BEGIN
            RETURN convert_from(decode(to_hex(code), 'hex'), encoding);
        EXCEPTION WHEN data_exception THEN
            RETURN '';
        END $$;
        SELECT string_agg(pg_temp.read(code, %s), '') FROM generate_series(128, 255) code"""
    for (name,) in run_sql(postgres_url, names):
        [(storable,)] = run_sql(postgres_url, characters, name)

        assert set(filter(Charset(name, "UTF8", fetch=None).has, map(chr, range(0x80, 0x2800)))) == set(storable)


@pytest.mark.parametrize(
    ("encoding", "client", "job_id"),
    [
        ("EUC_TW", "UTF8", "\u4e28\u4e36\u4e3f"),  # which PostgreSQL may be unable to read back
        ("EUC_JIS_2004", "UTF8", "か\u309a\x85\U0002000b"),
        ("EUC_JIS_2004", "EUC_JIS_2004", "か\u309a"),
        ("EUC_JP", "EUC_JP", "¥100"),
        ("UTF8", "SJIS", "1\u301c9"),
    ],
)
def test_id_finds_the_fence_that_was_written_without_escapes(empty, client, job_id):
    run_sql(f"{empty}?client_encoding={client}", "CREATE TABLE fences AS SELECT %s AS id", job_id)
    lookup = "SELECT count(*) FROM fences WHERE id = %(id)s AND id = %(ids)s::json ->> 0"

    with create_engine(with_driver(f"{empty}?client_encoding={client}"), poolclass=NullPool).connect() as connection:
        assert first_row(connection, lookup, {"id": job_id, "ids": json.dumps([job_id])}) == (1,)


@pytest.mark.parametrize("encoding", ["EUC_JP"])
@pytest.mark.parametrize(
    ("writer", "job_id"),
    [
        ("EUC_JP", "№1\u301c9"),  # Python and PostgreSQL map both signs differently
        pytest.param("UTF8", "①", marks=pytest.mark.xfail(strict=True, reason="Python's codec cannot send it")),
    ],
)
def test_own_connections_beside_asyncpg_find_existing_fences(empty, writer, job_id):
    run_sql(f"{empty}?client_encoding={writer}", "CREATE TABLE fences AS SELECT %s AS id", job_id)
    own = AppSessions(create_async_engine(change_url(empty, drivername="postgresql+asyncpg"))).create_database(1)
    try:
        with own.engine.connect() as connection:
            assert first_row(connection, "SELECT count(*) FROM fences WHERE id = %(id)s", {"id": job_id}) == (1,)
    finally:
        own.dispose()


@pytest.mark.parametrize("encoding", ["EUC_CN"])
def test_role_that_may_not_use_plpgsql_sends_its_text_unchanged(create_role, empty):
    role = create_role()
    run_sql(empty, "REVOKE USAGE ON LANGUAGE plpgsql FROM PUBLIC")
    url = change_url(f"{empty}?client_encoding=UTF8", username=role, password=role)

    with create_engine(with_driver(url), poolclass=NullPool).connect() as connection:
        assert first_row(connection, "SELECT length(%(id)s)", {"id": "订单"}) == (2,)


@pytest.mark.parametrize(
    ("encoding", "client", "job_id"),
    [
        ("EUC_JP", "UTF8", "髙橋①"),
        ("EUC_KR", "EUC_KR", "똠"),
        ("UTF8", "SJIS", "①"),
        ("LATIN1", "LATIN1", "é<U+00E9>"),
    ],
)
def test_name_that_needs_no_escape_is_written_and_read_unchanged(empty, client, job_id):
    url = f"{empty}?client_encoding={client}"
    run_sql(url, "CREATE TABLE fences AS SELECT %s AS id", job_id)

    with create_engine(with_driver(url), poolclass=NullPool).connect() as connection:
        assert first_row(connection, "SELECT count(*) FROM fences WHERE id = %(id)s", {"id": job_id}) == (1,)
        assert first_row(connection, "SELECT id FROM fences", {}) == (job_id,)


@pytest.mark.parametrize(
    ("layer", "encoding", "client"),
    [("sessions", "UTF8", "LATIN1"), ("sessions", "SQL_ASCII", "SQL_ASCII"), ("asyncpg", "EUC_JP", "EUC_JP")],
)
def test_send_rejects_an_id_that_its_connection_cannot_store(layer, client, encoded, tmp_path):
    Shop(layer, encoded, tmp_path, PGCLIENTENCODING=client).send("""
import pytest
with pytest.raises(Exception, match="no equivalent|codec can't|Unicode|conversion"):
    credit.apply_async((7,), task_id="①")
credit.apply_async((7,), task_id="next")
""")

    assert run_sql(encoded, "SELECT job_id FROM core.inbox") == [("next",)]


@pytest.mark.parametrize("encoding", ["UTF8"])
def test_sender_with_a_narrower_encoding_reaches_the_queue_of_the_workers(encoded, tmp_path):
    Shop("sessions", encoded, tmp_path, PGCLIENTENCODING="LATIN1").send("credit.apply_async((7,), queue='店')")

    assert run_sql(encoded, "SELECT queue FROM core.inbox") == [("店",)]


@pytest.mark.parametrize("encoding", ["UTF8"])
def test_workers_with_different_client_encodings_deduplicate_a_job(encoded, redis_url, tmp_path):
    create_accounts(encoded)

    for client in ("UTF8", "LATIN1"):
        (tmp_path / client).mkdir()
        shop = Shop("sessions", encoded, tmp_path / client, SHOP_BROKER=redis_url, PGCLIENTENCODING=client)
        shop.send(f"credit.apply_async((7,), task_id='①'); credit.apply_async((8,), task_id={client!r})")
        with shop.worker():
            until(lambda last=client: count(encoded, f"core.dead_letters WHERE job_id = '{last}'"), 60)

    assert run_sql(encoded, "SELECT points FROM accounts") == [(1,)]


@pytest.mark.parametrize("encoding", ["SQL_ASCII"])
def test_job_whose_id_needs_a_wider_client_encoding_is_rejected_until_it_has_one(encoded, redis_url, tmp_path):
    create_accounts(encoded)
    shop = Shop("sessions", encoded, tmp_path, SHOP_BROKER=redis_url, SHOP_OPTIONS="1")
    shop.send("""
for name in OPTIONS:
    for number in range(5):
        app.tasks[name].apply_async((f"word {number}",), task_id=f"é{number}")
credit.apply_async((7,), task_id="café")
credit.apply_async((7,), task_id="healthy")
""")

    with shop.worker():
        until(lambda: count(encoded, "core.processed_jobs WHERE state IN ('done', 'dead')") == 32, 60)

    assert count(encoded, "core.dead_letters WHERE error_message ~ 'PGCLIENTENCODING=UTF8'") == 31
    shown = " ".join(shop.run("dead-letters show 1").stdout.split())
    assert "Discard this only once the job has run. If the database itself lacks the character" in shown
    assert "dead-letters replay" not in shown
    assert "Is a replay safe? Yes" not in shown
    assert "dead-letters replay" not in shop.run("dead-letters causes").stdout
    assert run_sql(encoded, "SELECT points FROM accounts") == [(1,)]

    (folder := tmp_path / "wider").mkdir()
    shop = Shop("sessions", encoded, folder, SHOP_BROKER=redis_url, PGCLIENTENCODING="UTF8")
    shop.send("credit.apply_async((7,), task_id='café')")
    with shop.worker():
        until(lambda: count(encoded, "accounts WHERE points = 2"), 60)
    shop.run("dead-letters discard --task shop.credit --note resent --yes")
    assert count(encoded, "core.dead_letters WHERE resolved_at IS NOT NULL") == 1


@pytest.mark.parametrize("encoding", ["SQL_ASCII"])
@pytest.mark.parametrize("options", ["", "--rate 1000"], ids=["in batches", "as an operation"])
def test_replay_refuses_only_the_job_whose_id_cannot_be_stored(options, encoded, redis_url, tmp_path):
    create_accounts(encoded)
    shop = Shop("sessions", encoded, tmp_path, SHOP_BROKER=redis_url)
    shop.send(f"credit.apply_async((7,), task_id='café')\nfor _ in range({BATCH_SIZE}): credit.delay(8)")
    with shop.worker():
        until(lambda: count(encoded, "core.dead_letters") == BATCH_SIZE + 1, 60)
    run_sql(encoded, "INSERT INTO accounts VALUES (8, 0)")

    (folder := tmp_path / "wider").mkdir()
    shop = Shop("sessions", encoded, folder, SHOP_BROKER=redis_url, PGCLIENTENCODING="UTF8")
    refusal = shop.run("dead-letters replay 1", code=1)
    assert "resend with the original ID" in " ".join((refusal.stdout + refusal.stderr).split())
    shop.run(f"dead-letters replay --task shop.credit --yes {options}", code=None)
    assert count(encoded, "core.inbox") == BATCH_SIZE

    shop.send("credit.apply_async((7,), task_id='café')")
    with shop.worker():
        until(lambda: run_sql(encoded, "SELECT points FROM accounts ORDER BY id") == [(1,), (BATCH_SIZE,)], 60)
    shop.run("dead-letters discard 1 --note resent")
    assert count(encoded, "core.dead_letters WHERE resolved_at IS NULL") == 0


@pytest.mark.parametrize("encoding", ["SQL_ASCII"])
@pytest.mark.parametrize(("client", "broker"), [("utf8", "redis"), ("latin1", "postgresql")])
def test_job_is_retried_if_only_its_engine_names_an_encoding(client, broker, encoded, redis_url, tmp_path):
    setup = f"engine_args['client_encoding'] = {client!r}"
    shop = Shop("sessions", encoded, tmp_path, setup, SHOP_BROKER=redis_url if broker == "redis" else "harness://")
    shop.send("flaky.apply_async(('connexion refusée',), task_id='order')")

    with shop.worker():
        until(lambda: count(encoded, "core.dead_letters"), 60)

    assert count(encoded, "core.dead_letters WHERE jsonb_array_length(failures) = 2") == 1
    assert "connexion refusée" in shop.run("dead-letters show 1 --full").stdout
    shop.run("dead-letters discard 1 --note obsolete")


@pytest.mark.parametrize("encoding", ["SQL_ASCII"])
@pytest.mark.parametrize("setup", ["", "engine_args['client_encoding'] = 'utf8'"], ids=["default", "utf8"])
def test_rows_in_any_bytes_are_relayed_and_shown(setup, encoded, redis_url, tmp_path):
    create_accounts(encoded)
    shop = Shop("sessions", encoded, tmp_path, setup, SHOP_BROKER=redis_url)
    shop.send("credit.apply_async((8, 'refused'), task_id='order')")
    with shop.worker():
        until(lambda: count(encoded, "core.dead_letters"), 60)
    shop.run("enqueue shop.credit --args [7] --job-id relayed")
    mixed = r"E'refus\303\251e, refus\351e'"  # in UTF-8 and in LATIN1
    failures = f"(SELECT replace(failures::text, 'refused', {mixed})::jsonb FROM core.dead_letters)"
    texts = rf"error_message = E'refus\303\251e', traceback = {mixed}"  # the index of errors admits only UTF-8
    run_sql(encoded, f"UPDATE core.dead_letters SET {texts}, failures = {failures}")
    run_sql(encoded, f"UPDATE core.inbox SET failures = {failures}")
    shown = "refusée, refus\ufffde"

    assert shown in shop.run("dead-letters show 1 --full").stdout
    token = shop.run("console token create ann --permission all --all-tenants").stdout.strip()
    shop.send(f"""
from starlette.testclient import TestClient
from harness.ops.console.app import create_app
assert [each.traceback for each in harness.dead_letters().list()] == [{shown!r}]
assert harness.status("order").error.endswith("refusée")
with TestClient(create_app(harness), "http://localhost", headers={{"Authorization": "Bearer {token}"}}) as console:
    assert "refusée" in console.get("/api/v1/dead-letters").text
    assert {shown!r} in console.get("/api/v1/dead-letters/1").text
""")
    with shop.worker() as worker:
        worker.wait_for_log("shop.credit[relayed] received")


@pytest.mark.parametrize("encoding", ["SQL_ASCII"])
def test_application_code_is_not_given_replacements_for_its_bytes(empty):
    query = text(r"SELECT E'refus\351e'")
    database = Database(empty)
    try:
        with database.engine.connect() as connection:
            assert connection.scalar(query) == "refus\ufffde"
            with guarded(connection), pytest.raises(UnicodeDecodeError):
                connection.scalar(query)
    finally:
        database.dispose()


@pytest.mark.parametrize("driver", ["psycopg2", "psycopg"])
def test_no_spelling_of_utf8_makes_a_pooled_connection_probe_the_server(driver, pgbouncer):
    characters = "".join(map(chr, range(0x4E00, 0x9E00, 64)))
    for spelling in ("utf8", "utf-8", "Utf_8", "unicode"):
        url = change_url(pgbouncer.url, drivername=f"postgresql+{driver}", query={"client_encoding": spelling})
        with create_engine(url, poolclass=NullPool).connect() as connection:
            [sent] = first_row(connection, "SELECT %(text)s", {"text": characters})
            probed = connection.scalar(text("SELECT current_setting('harness.rejected', true)"))
        assert (sent, probed) == (characters, None), spelling


def test_encodings_have_the_names_that_postgresql_gives_them(postgres_url):
    families = {"latin": 11, "iso-8859-": 17, "win": 1260, "Windows-": 1260}
    spellings = [f"{prefix}{number}" for prefix, end in families.items() for number in range(end)]
    spellings += ["unicode", "alt", "koi8", "koi8-u", "win", "abc", "tcvn", "tcvn5712", "vscii", "mskanji", "Shift-JIS"]
    names = [name for (name,) in run_sql(postgres_url, "SELECT pg_encoding_to_char(n) FROM generate_series(0, 41) n")]
    spellings += [*names, *(name.lower().replace("_", "") for name in names)]
    resolve = "SELECT each, pg_encoding_to_char(pg_char_to_encoding(each)) FROM unnest(%s) each"

    expected = {spelling: name for spelling, name in run_sql(postgres_url, resolve, spellings) if name}

    assert {spelling: normalize_encoding(spelling) for spelling in expected} == expected
