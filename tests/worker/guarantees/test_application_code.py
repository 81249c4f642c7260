"""Listeners, nested calls, tenants and thread pools on a real worker."""

from contextlib import contextmanager

import pytest

from tests.rigs.workers import ForkedWorker, State, client, until


class Site(ForkedWorker):
    app = "tests.worker.guarantees.app"

    def run(self, task, prefix, messages):
        """Send `(number, note, tenant)` messages, and return what they wrote as `(note, tenant)`."""
        for number, note, tenant in messages:
            headers = {"harness_tenant": tenant} if tenant else {}
            self.client.send_task(task, [note], task_id=f"{prefix}-{number}", headers=headers)
        ids = [f"{prefix}-{number}" for number, _, _ in messages]
        for job_id in ids:
            until(lambda job_id=job_id: self.state.fence(job_id), 40, f"{job_id} has an outcome")
        return self.state.sql("SELECT note, task FROM ledger WHERE job_id = ANY(:ids)", ids=ids)

    def run_bundled(self, task, prefix, messages):
        self.run(task, f"warm-{prefix}", plain(30))
        self.client.send_task("blocks", [""])
        return self.run(task, prefix, messages)


def plain(count):
    return [(number, "", None) for number in range(count)]


@contextmanager
def running(servers, folder, **options):
    url, broker = servers.databases().make(), servers.redis_url()
    site = Site(broker, url, folder / "log", **options)
    site.state, site.client = State(url), client(broker)
    try:
        yield site.start()
    finally:
        site.end()
        site.client.close()
        site.state.close()
        servers.databases().drop(url)


class TestPrefork:
    @pytest.fixture(scope="class")
    @classmethod
    def site(cls, servers, tmp_path_factory):
        with running(
            servers,
            tmp_path_factory.mktemp("prefork"),
            concurrency=1,
            options=["-I", "tests.rigs.apps.patient_bundles"],
        ) as site:
            yield site

    @pytest.mark.slow
    def test_error_swallowed_before_commit_is_a_failed_attempt(self, site):
        assert site.run("listener_swallows", "swallow", plain(20)) == []
        failed = "SELECT count(*) FROM core.inbox WHERE attempts > 0 AND failures::text ~ 'UndefinedTable'"
        assert site.state.sql(failed) == [(20,)]

    def test_error_after_commit_is_logged(self, site):
        site.run("listener_raises", "raises", plain(1))
        until(lambda: site.has_logged("callback of job listener_raises raised KeyError"), 30)
        assert site.state.fence("raises-0") == "done"

    @pytest.mark.slow
    def test_nested_apply_and_second_connection_run_once(self, site):
        site.state.sql("CREATE SEQUENCE calls")
        assert len(site.run_bundled("nests", "nests", plain(20))) == 40
        assert site.state.sql("SELECT last_value FROM calls") == [(50,)]

    @pytest.mark.parametrize("task", ["together", "batch"])
    def test_shared_transaction_has_one_tenant(self, site, task):
        messages = [(number, tenant, tenant) for number, tenant in enumerate(["acme", "acme", "", ""] * 10)]
        rows = site.run_bundled(task, f"tenant-{task}", messages)
        assert sorted(rows) == [("", "")] * 20 + [("acme", "acme")] * 20

    @pytest.mark.parametrize("task", ["together", "batch"])
    def test_first_payload_of_an_id_wins(self, site, task):
        messages = [(number, note, None) for number in range(10) for note in ("first", "second")]
        assert site.run_bundled(task, f"twice-{task}", messages) == [("first", "")] * 10

    def test_temporary_table_ends_with_its_job(self, site):
        assert len(site.run("selects_into", "temp", plain(3))) == 3


def test_connection_pool_fits_the_threads_pool(servers, tmp_path):
    with running(servers, tmp_path, concurrency=7, options=["-P", "threads"]) as site:
        assert len(site.run("meets", "meets", plain(7))) == 7


@pytest.mark.slow
def test_each_job_in_a_shared_transaction_has_its_full_time_limit(servers, tmp_path):
    with running(servers, tmp_path, concurrency=1) as site:
        assert len(site.run_bundled("pauses", "pauses", [(number, "0.4", None) for number in range(10)])) == 10
