"""Every `JobTransaction` adapter provides the same guarantees on a real worker."""

import re
from dataclasses import replace
from uuid import uuid4

import pytest
from sqlalchemy.orm import Session

from harness.admin.replay import replay
from harness.db.direct import DirectSql
from harness.store.locks import take_lock
from tests.rigs.dead_letters import Place, arrival, message
from tests.rigs.workers import State, Worker, client, until

OWN = ("own-psycopg2", "own-psycopg")
DJANGO = ("django-psycopg2", "django-psycopg")
SYNC_SESSIONS = ("factory-psycopg2", "flask-psycopg2", "sqlmodel-psycopg")
ASYNC = ("async-asyncpg", "async-psycopg")
SESSIONS = SYNC_SESSIONS + ASYNC
ALL = OWN + DJANGO + SESSIONS

#: Job, the adapters it applies to, the notes it must leave, and a pattern for its dead letter (None: it succeeds).
CASES = [
    ("external", ALL, ["a"], None),
    ("retries", ALL, ["2"], None),
    ("loses_connection", ALL, ["1"], None),
    ("swallows", ALL, [], "division by zero|transaction is aborted"),
    ("listener_swallows", ALL, [], "division by zero|transaction is aborted"),
    ("fails_at_commit", ALL, [], "deferred_n_key"),
    ("uses_savepoint", ALL, ["a", "c"], None),
    ("commits", ALL, [], r"defer_commits=True.*job\.commit\(\).*job\.checkpoint"),
    ("sends_commit", ALL, [], "may not send 'COMMIT'"),
    ("defers_commits", ALL, ["a2", "b2", "saw 2"], None),
    ("sets_local", ALL, ["77s", "0"], None),
    ("callback_raises", ALL, ["a", "saw 1"], None),
    ("commits_early", ALL, ["a", "saw 1"], None),
    ("checkpoints_in_savepoint", ALL, [], "cannot be called inside"),
    ("writes_after_failed_checkpoint", ALL, [], "deferred_n_key"),
    ("times_out_in_checkpoint", ALL, ["a"], "timed_out"),
    ("times_out_in_callback", ALL, ["a", "caught"], None),
    ("shares_and_commits", OWN, [], "together="),
    ("shows_idle_timeout", ALL, ["101s"], None),
    ("catches_time_limit", ASYNC, ["caught"], None),
    ("times_out_in_query", (*ASYNC, "own-psycopg", "django-psycopg"), [], "timed_out"),
    ("unlocks", DJANGO + SESSIONS, [], "released an advisory lock"),
    ("unlocks", OWN, ["a"], None),
    ("fails_with_hook", DJANGO + SYNC_SESSIONS, ["hook"], "permanent"),
    ("applies", OWN + DJANGO + SYNC_SESSIONS, ["a"], None),
    ("half_converted", ALL, [], r"half_converted at \S+app.py:\d+ changed objects"),
    ("escapes", (*DJANGO, *ASYNC, "flask-psycopg2"), ["intended"], r"escapes at \S+app.py:\d+ wrote through"),
    ("escapes", OWN, ["intended", "escaped"], None),
    ("starts_thread", DJANGO + SYNC_SESSIONS, ["hook"], None),
    ("sets_role", ALL, [], None),
    ("registers_callbacks", DJANGO, ["acme"], None),
    ("registers_callback_after_commit", DJANGO, ["saw 0"], None),
    ("helper_commits", SESSIONS, ["kept"], None),
    ("interleaves", SESSIONS, [], "after another session had written"),
    ("closes_unflushed", SESSIONS, [], r".py:\d+ closed or rolled back a session"),
    ("uses_own_session", SESSIONS, ["flushed2", "pending"], None),
    ("soft_deletes", ["factory-psycopg2"], ["deleted", "0"], None),
    ("gathers", ASYNC, ["a"] * 3, None),
    ("forgets_await", ASYNC, [], "must be awaited"),
    ("swallows_integrity_error", DJANGO, [], "marked.*for rollback.*ledger_pkey"),
    ("sets_rollback", DJANGO, [], "set_rollback"),
    ("closes_connections", DJANGO, ["a", "b"], None),
    ("writes_other_alias", DJANGO, [], "wrote through Django's 'other' connection"),
    ("reads_other_alias", DJANGO, [], "cannot see the job's uncommitted writes"),
    ("iterates", DJANGO, ["a", "b", "A", "B"], None),
]
LOGGED = {
    "starts_thread": "wrote from another thread",
    "callback_raises": "KeyError: 'callback failed'",
    "commits_early": "job.commit() has completed this job",
    "unlocks": "released an advisory lock",
    "escapes": "outside the job's transaction",
}


class Site(Worker):
    app = "tests.db.app"

    def send(self, task, job_id=None):
        return self.client.send_task(task, task_id=job_id or uuid4().hex).id

    def wait(self, job_id):
        until(lambda: self.state.settled(job_id), 90, f"{job_id} ends, see {self.log}")
        return job_id

    def notes(self, job_id):
        return [row[0] for row in self.state.sql("SELECT note FROM ledger WHERE job_id = :id ORDER BY id", id=job_id)]


class Conformance:
    @pytest.fixture(scope="class")
    @classmethod
    def site(cls, servers, tmp_path_factory):
        url, broker = servers.databases().make(), servers.redis_url()
        site = Site(broker, url, tmp_path_factory.mktemp(cls.adapter) / "log", environment={"ADAPTER": cls.adapter})
        site.options = ["-I", "tests.rigs.apps.patient_bundles"]
        site.state, site.client, site.place = State(url), client(broker), Place(url)
        site.state.sql("CREATE TABLE deferred (n int UNIQUE INITIALLY DEFERRED); CREATE TABLE counter AS SELECT 0 AS n")
        yield site.start()
        site.end()
        site.client.close()
        site.state.close()
        site.place.database.dispose()
        servers.databases().drop(url)

    def test_duplicates_write_once_inside_the_base_class(self, site):
        for _ in range(3):
            site.send("writes", "once")
        site.wait("once"), site.wait(site.send("writes"))
        assert site.state.sql("SELECT task FROM ledger WHERE job_id = 'once'") == [("acme",)]

    def test_scenario(self, site, name, notes, error):
        job_id = site.wait(site.send(name))
        if letter := site.state.letter(job_id):
            assert re.search(error or "^$", f"{letter.reason} {letter.error_message}", re.DOTALL), letter.traceback
        else:
            assert error is None
            until(lambda: site.has_logged(LOGGED.get(name, "")))
        until(lambda: len(site.notes(job_id)) >= len(notes))
        assert site.notes(job_id) == notes
        assert site.notes(f"{job_id}-inner") == (["a"] if name == "applies" else [])

    def test_class_listener_cannot_commit_the_fence_of_a_failing_job(self, site):
        job_id = site.wait(site.client.send_task("fails_after_listener", expires=3600).id)
        assert re.search("SQLAlchemy listener|may not commit|handler failed", site.state.letter(job_id).error_message)
        assert site.notes(job_id) == []

    def test_retry_and_replay_resume_from_checkpoint(self, site):
        job_id, place = site.wait(site.send("checkpoints")), site.place
        assert site.notes(job_id) == ["0", "1", "2"]
        replay(place.database, place.store, "tests", site.state.letter(job_id).id, "test", place.events)
        assert site.notes(site.wait(job_id)) == ["0", "1", "2", "3"]
        assert site.state.letter(job_id) is None

    def test_killed_and_duplicated_import_writes_each_row_once(self, site):
        job_id = site.wait(site.send("imports", site.send("imports")))
        assert sorted(map(int, site.notes(job_id))) == list(range(10_000))

    def test_locked_increments_lose_nothing_and_waiting_costs_no_attempt(self, site):
        with site.place.database.engine.connect() as connection, Session(connection) as session:
            assert take_lock(DirectSql.of(session), "tests/counter:", 0)
            jobs = [site.send("increments")]
            assert until(lambda: site.state.inbox(jobs[0])).attempts == 0
        for job_id in jobs + [site.send("increments") for _ in range(199)]:
            site.wait(job_id)
        assert site.state.sql("SELECT n FROM counter") == [(200,)]

    def test_jobs_share_transactions(self, site):
        def shared():
            transactions = [site.notes(site.wait(job_id)) for job_id in [site.send("shares") for _ in range(40)]]
            assert {len(notes) for notes in transactions} == {1}
            return len({notes[0] for notes in transactions}) < 40

        until(shared, 60)

    def test_ordered_jobs_run_in_order(self, site):
        jobs = [f"ordered-{n}" for n in range(3)]
        with site.place.database.begin() as session:
            for number, job_id in enumerate(jobs):
                sent = replace(message(job_id, "writes"), queue="jobs")
                job = arrival(job_id, "writes", "tests", message=sent, ordering_key="k", sequence=number + 1)
                site.place.store.inbox.add(session, job, fresh=True)
        site.wait(jobs[-1])
        assert [row[0] for row in site.state.sql("SELECT job_id FROM ledger WHERE job_id ~ 'ord' ORDER BY id")] == jobs


def pytest_generate_tests(metafunc):
    if metafunc.function.__name__ == "test_scenario":
        adapter = metafunc.cls.adapter
        cases = [pytest.param(name, *rest, id=name) for name, adapters, *rest in CASES if adapter in adapters]
        metafunc.parametrize(("name", "notes", "error"), cases)


for adapter in ALL:
    class_name = "Test" + adapter.title().replace("-", "")
    globals()[class_name] = type(class_name, (Conformance,), {"adapter": adapter})
