"""A large message reaches PostgreSQL in parts, and is stored as the same row as a small one."""

import base64
import json
import random
from contextlib import closing
from pathlib import Path

import pytest
from celery import group

from harness.transport import sending
from tests.rigs.servers import run_sql
from tests.transport.site import Site, open_site

MIB = 2**20


def build_text(size):
    return base64.b64encode(random.Random(0).randbytes(size * 3 // 4)).decode()


@pytest.fixture
def keep(site):
    @site.harness.job(name="keep", shared=False)
    def keep(text: str): ...

    return keep


@pytest.fixture
def small_parts(monkeypatch):
    monkeypatch.setattr(sending, "LARGE_BODY", 1000)
    monkeypatch.setattr("harness.store.enqueue._PART_BYTES", 300)


def read_texts(site):
    return [json.loads(bytes(row.body))[0][0] for row in site.state.sql("SELECT body FROM core.inbox ORDER BY id")]


@pytest.mark.parametrize("driver", ["psycopg2", "psycopg"])
def test_row_is_the_same_as_without_parts(servers, tmp_path, monkeypatch, driver):
    with open_site(servers, tmp_path) as site:
        site.through = site.url.replace("postgresql:", f"postgresql+{driver}:")
        harness = site.connect("harness://")

        @harness.job(name="keep", shared=False)
        def job(text: str): ...

        rows = []
        monkeypatch.setattr("harness.store.enqueue._PART_BYTES", 1000)  # so that psycopg 3 prepares their INSERT
        for limit in MIB, 1000, 1000:
            monkeypatch.setattr(sending, "LARGE_BODY", limit)
            job.apply_async([build_text(20_000)], task_id="one", eta="2100-01-01T00:00:00+00:00")
            columns = "service, consumer, task, job_id, body, content_type, content_encoding, queue, digest, priority"
            [row] = site.state.sql(f"DELETE FROM core.inbox RETURNING {columns}, available_at, generation")
            rows.append(row)
        assert rows[0] == rows[1] == rows[2]


def test_large_and_small_messages_keep_their_order(site, keep, small_parts):
    texts = ["a", build_text(2000), build_text(3000), "b", build_text(4000)]
    group(keep.s(text) for text in texts).delay()
    assert read_texts(site) == texts


def test_large_job_with_a_known_id_goes_to_the_outbox(site, keep, small_parts):
    for _ in range(2):
        keep.apply_async([build_text(2000)], task_id="one")
    assert read_texts(site) == [build_text(2000)] * 2
    assert site.count("job_id = 'one'") == 1


def test_role_without_temporary_tables_sends_in_one_statement(database, old_grants, tmp_path, small_parts):
    old_grants()
    [(name, role)] = run_sql(database, "SELECT current_database(), current_user")
    for what in "TABLES", "SEQUENCES":
        run_sql(database, f"SET ROLE NONE; GRANT ALL ON ALL {what} IN SCHEMA core TO {role}")
    run_sql(database, f'SET ROLE NONE; REVOKE TEMPORARY ON DATABASE "{name}" FROM PUBLIC')
    with closing(Site(database, tmp_path)) as site:
        assert site.state.sql("SELECT has_database_privilege(current_database(), 'TEMPORARY')") == [(False,)]
        site.send("early", build_text(2000))
        assert read_texts(site) == [build_text(2000)]


def read_peak(pid):
    """Return a process's peak resident bytes."""
    return 1024 * int(Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()[0])


@pytest.mark.skipif(not Path("/proc/self/status").exists(), reason="reads the server's memory from /proc")
def test_server_needs_at_most_five_times_the_message(own_database, tmp_path):
    with closing(Site(own_database, tmp_path)) as site:
        site.send("early", "small")
        backends = site.state.sql(
            "SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid() "
            "AND backend_type = 'client backend'"
        )
        before = {pid: read_peak(pid) for (pid,) in backends}
        site.send("early", text := build_text(40 * MIB))
        assert 40 * MIB < max(read_peak(pid) - peak for pid, peak in before.items()) < 5 * 40 * MIB
        assert read_texts(site) == ["small", text]
