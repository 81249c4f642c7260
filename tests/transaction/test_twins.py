"""A `def` job is the specification of its `async def` twin: both run on real workers, and leave the same evidence."""

import re
from contextlib import contextmanager
from itertools import count

import pytest

from harness.maintenance.replay import replay
from tests.rigs.dead_letters import Place
from tests.rigs.workers import State, client, until
from tests.transaction.adapters import Site

ONCE, TWICE, THRICE = (["attempt 1", "attempt 2", "attempt 3"][:number] for number in (1, 2, 3))
PLACES = ("decorator", "handler", "listener", "callback")
#: The job, the rows that it leaves, its attempts and the reason of its dead letter.
BOTH = [
    ("writes", ["a"], ONCE, None),
    ("sees_request", ["a"], ONCE, None),
    ("autoretries", [], THRICE, "exhausted"),
    ("calls_retry", ["2"], TWICE, None),
    ("fails_in_sql", ["2"], TWICE, None),
    ("waits", [], TWICE, None),
    ("gives_up", [], ONCE, "permanent"),
    ("matches_predicate", [], TWICE, "permanent"),
    ("retries_only_some", [], TWICE, "permanent"),
    ("catches_soft_limit", ["caught"], ONCE, None),
    ("catches_soft_limit_in_query", ["caught"], ONCE, None),
    ("soft_limit_ends_its_children", [], ONCE, None),
    ("times_out_in_query", ["a"], ONCE, None),
    ("recovers_from_failed_read", ["a"], ONCE, None),
    ("exceeds_soft_limit", [], ONCE, "timed_out"),
    ("times_out_at_provider", [], ONCE, "outcome_unknown"),
    ("does_not_know", [], ONCE, "outcome_unknown"),
    ("resumes", ["a"], TWICE, None),
    ("reports_progress", [], ONCE, None),
    ("writes_outside", ["kept"], ONCE, "permanent"),
    ("uses_savepoint", ["a"], ONCE, None),
    ("enqueues", ["child of enqueues"] * 4, ONCE, None),
    ("enqueues_and_fails", [], ONCE, "permanent"),
    ("delays", ["child of delays"], ONCE, None),
    ("steps_once", ["step"], TWICE, None),
    ("locks", ["a"], ONCE, None),
    ("is_unique", ["a"], ONCE, None),
    ("is_limited", ["a"], ONCE, None),
    ("shares_clients", ["second"], ONCE, None),
]
CASES = [
    *[(name + suffix, *expected) for name, *expected in BOTH for suffix in ("", "-own")],
    ("loses_connection", ["a"], ONCE * 2, None),
    ("loses_connection-own", ["a"], TWICE, None),
    ("commits_early", ["a"], ONCE, None),
    ("commits_early-own", [], ONCE, "permanent"),
    ("selects_tenant", ["acme"], ONCE, None),
    ("abandons_a_block", [], ONCE, None),
    ("shares", ["a"], ONCE, None),
    ("takes_batch", ["5"], [], None),
]
NEEDS_PREFORK = re.compile("soft_limit|at_provider|does_not_know")
_numbers = count()


class TwinSite(Site):
    app = "tests.transaction.twins"

    def submit(self, task, number=5):
        job_id = f"{task.removesuffix('-own')}@{next(_numbers)}"
        return self.client.send_task(task, [number], task_id=job_id, headers={"harness_tenant": "acme"}).id

    def observe(self, job_id):
        """Wait for a job and its children, and return what they have left."""
        self.wait(job_id)
        if job_id.startswith("delays"):  # with atomic=False, its child is in the broker
            self.wait(f"{job_id}/1")
        family = "job_id = :id OR job_id LIKE :id || '/%'"
        until(lambda: not self.state.sql(f"SELECT FROM core.inbox WHERE {family}", id=job_id))
        if job_id.startswith("sees_request"):  # whose last event follows the commit
            until(lambda: len(self.events(job_id)) > len(PLACES) or self.state.letter(f"{job_id}#after-commit"))
        letter = self.state.letter(job_id)
        return {
            "rows": [row.note for row in self.state.sql(f"SELECT note FROM ledger WHERE {family}", id=job_id)],
            "events": self.events(job_id),
            "letter": letter and (letter.reason, letter.error_type, letter.attempts),
        }

    def events(self, job_id):
        return [row[0] for row in self.state.sql("SELECT event FROM events WHERE job_id = :id ORDER BY id", id=job_id)]


@contextmanager
def start_site(servers, folder, adapter, pool):
    url, broker = servers.databases().make(), servers.redis_url()
    environment = {"ADAPTER": adapter, "POOL": pool}
    # With one pool process, consecutive jobs meet each other's connections.
    options = {"concurrency": 1} if pool == "prefork" else {"concurrency": 8, "options": ["-P", pool]}
    site = TwinSite(broker, url, folder / "log", environment=environment, **options)
    site.state, site.client, site.place = State(url), client(broker), Place(url)
    site.state.sql("CREATE TABLE events (id serial, job_id text, event text)")
    try:
        yield site.start()
    finally:
        site.end()
        site.client.close()
        site.state.close()
        site.place.database.dispose()
        servers.databases().drop(url)


@pytest.fixture(scope="module")
def specification(servers, tmp_path_factory):
    """Return what a `def` job leaves. Each runs once, however many twins it has."""
    with start_site(servers, tmp_path_factory.mktemp("def"), "factory-psycopg2", "prefork") as site:
        known = {}

        def start(task):
            job_id = known[task] = known.get(task) or site.submit(task)
            return lambda: site.observe(job_id)

        yield start


class Twins:
    pool = "prefork"

    @pytest.fixture(scope="class")
    @classmethod
    def site(cls, servers, tmp_path_factory):
        with start_site(servers, tmp_path_factory.mktemp(cls.adapter), cls.adapter, cls.pool) as site:
            yield site

    @pytest.fixture(autouse=True)
    def nothing_is_left_unawaited(self, site):
        yield
        assert not re.findall(r"(?:never awaited|never retrieved|different loop|DeprecationWarning).*", site.text())

    def test_async_job_leaves_what_its_def_twin_leaves(self, site, specification, task, rows, attempts, reason):
        observe_twin = specification(task)
        found = site.observe(site.submit(task))
        assert found == observe_twin()
        assert found["rows"] == rows
        assert [event for event in found["events"] if event.startswith("attempt")] == attempts
        assert (found["letter"] and found["letter"][0]) == reason

    def test_request_is_visible_wherever_the_job_runs_code(self, site):
        events = site.observe(site.submit("sees_request"))["events"]
        assert {f"{place} request sees_request 0" for place in PLACES} <= set(events)

    @pytest.mark.parametrize("task", ["writes", "writes-own"])
    def test_invalid_payload_is_not_attempted(self, site, task):
        found = site.observe(site.submit(task, "five"))
        assert (found["events"], found["letter"][0]) == ([], "invalid_payload")

    @pytest.mark.parametrize("task", ["writes", "writes-own"])
    def test_duplicate_is_skipped(self, site, task):
        job_id = site.wait(site.submit(task))
        site.client.send_task(task, [5], task_id=job_id)
        until(lambda: re.search(rf"duplicate.*{job_id}\b|{job_id}\b.*duplicate", site.text(), re.IGNORECASE))
        assert site.observe(job_id)["rows"] == ["a"]

    @pytest.mark.parametrize("task", ["gives_up", "gives_up-own"])
    def test_replay_runs_the_job_again(self, site, task):
        job_id, place = site.wait(site.submit(task)), site.place
        replay(
            place.database,
            place.store,
            "tests",
            site.state.letter(job_id).id,
            "test",
            place.events,
            "checked",
            no_effect=True,
        )
        until(lambda: len(site.events(job_id)) == 2)

    def test_jobs_of_both_kinds_share_clients(self, site):
        jobs = [site.submit(f"shares_clients{suffix}") for _ in range(10) for suffix in ("", "-own")]
        assert [site.observe(job_id)["rows"] for job_id in jobs] == [["second"]] * 20

    def test_concurrent_jobs_all_finish(self, site):
        jobs = [site.submit("writes-own") for _ in range(40)]
        assert [site.observe(job_id)["events"] for job_id in jobs] == [ONCE] * 40

    def test_plain_tasks_share_the_engine(self, site):
        for task in ("writes-own", "writes") * 2:
            assert site.observe(site.submit(task))["events"] == ONCE
            plain = site.send("plain")
            assert until(lambda plain=plain: site.events(plain)) == ["ok"]


def pytest_generate_tests(metafunc):
    if metafunc.function is Twins.test_async_job_leaves_what_its_def_twin_leaves:
        cases = [case for case in CASES if metafunc.cls.pool == "prefork" or not NEEDS_PREFORK.search(case[0])]
        metafunc.parametrize("task, rows, attempts, reason", cases, ids=[case[0] for case in cases])


class TestAsyncpg(Twins):
    adapter = "async-asyncpg"


@pytest.mark.slow
class TestPsycopg(Twins):
    adapter = "async-psycopg"


@pytest.mark.slow
class TestSqlModel(Twins):
    adapter = "asyncmodel-asyncpg"


@pytest.mark.slow
class TestAsyncpgOnThreads(TestAsyncpg):
    pool = "threads"


class TestPsycopgOnThreads(TestPsycopg):
    pool = "threads"


class TestSqlModelOnThreads(TestSqlModel):
    pool = "threads"


@pytest.mark.slow
def test_async_jobs_take_turns_on_gevent(servers, tmp_path):
    with start_site(servers, tmp_path, "async-asyncpg", "gevent") as site:
        jobs = [site.submit(task) for task in ("writes-own", "sees_request-own", "shares_clients-own") * 8]
        found = [site.observe(job_id) for job_id in jobs]
    assert [each["rows"] for each in found] == [["a"], ["a"], ["second"]] * 8
    assert all("listener request sees_request 0" in each["events"] for each in found[1::3])
