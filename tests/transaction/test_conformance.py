"""Every `JobTransaction` adapter provides the same guarantees on a real worker."""

import re
from dataclasses import replace

import pytest
from kombu import Connection
from sqlalchemy.orm import Session

from harness.db.dbapi.direct import DirectSql
from harness.maintenance.replay import replay
from harness.store.leases.locks import take_lock
from tests.rigs.dead_letters import Place, arrival, message
from tests.rigs.workers import State, client, until
from tests.transaction.adapters import ALL, ASYNC, DJANGO, OWN, SESSIONS, SYNC_SESSIONS, Site

#: The adapters that `make test` covers.
USUAL = ("django-psycopg", "factory-psycopg2")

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
    ("unlocks", ALL, ["a"], None),
    ("fails_with_hook", DJANGO + SYNC_SESSIONS, ["hook"], "permanent"),
    ("applies", OWN + DJANGO + SYNC_SESSIONS, ["a"], None),
    ("half_converted", ALL, [], r"half_converted at .+app.py:\d+ changed objects"),
    ("escapes", (*OWN, *DJANGO, *ASYNC, "flask-psycopg2"), ["intended"], r"escapes at .+app.py:\d+ wrote through"),
    ("starts_thread", DJANGO + SYNC_SESSIONS, [], "wrote from another thread"),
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
    ("reconnects", DJANGO, [], r"permanent.*connect\(\). Remove the call"),
    ("swallows_refused_reconnect", DJANGO, [], r"permanent.*connect\(\). Remove the call"),
    ("reconnects_if_broken", DJANGO, ["a"], None),
    ("reconnects_after_commit", DJANGO, ["a", "7"], None),
    ("writes_other_alias", DJANGO, [], "wrote through Django's 'other' connection"),
    ("reads_other_alias", DJANGO, [], "cannot see the job's uncommitted writes"),
    ("iterates", DJANGO, ["a", "b", "A", "B"], None),
]
NO_COMMIT = "may not commit its connection.*atomic=False"
#: The cases of `enforced.py`, which also run behind PgBouncer.
ENFORCED = [
    ("ends_in_second_statement", ALL, [], NO_COMMIT),
    ("swallows_rejected_commit", ALL, [], "has ended while the handler ran"),
    ("commits_driver_in_loop", set(ALL) - {"async-asyncpg"}, [], "may not commit|has ended while"),
    ("rolls_back_driver", ALL, [], "has ended while the handler ran"),
    ("restarts_transaction", ALL, [], "may not send|has ended while"),
    ("closes_all_cursors", ALL, ["a"], None),
    ("resets_and_checks_constraints", ALL, ["a"], None),
    ("ends_after_checking_constraints", ALL, [], NO_COMMIT),
    ("ends_as_replica", ALL, [], NO_COMMIT),
    ("restarts_after_reset", ALL, [], "may not send|has ended while"),
    ("violates_immediate_constraint", ALL, ["a"], None),
    ("shows_its_snapshot", set(ALL) - {"async-asyncpg"}, ["None"], None),  # asyncpg keeps that of its last query
    ("builds_index_outside", ALL, ["a"], None),
    ("builds_index_in_program", ALL, ["a"], None),
    ("external_ends_early", ALL, [], NO_COMMIT),
    ("external_sets_isolation", ALL, ["serializable"], None),
    ("makes_job_read_only", ALL, [], "permanent.*read-only.*atomic=False"),
    ("reads_in_read_only_block", ALL, ["a"], None),
    ("sets_isolation", ALL, [], "permanent.*atomic=False"),
    ("asks_for_isolation", OWN, [], "permanent.*atomic=False"),
    ("vacuums", ALL, [], "permanent.*atomic=False.*VACUUM"),
    ("calls_function_after_commit", ALL, [], None),
    ("keeps_lock", ALL, ["a", "free False", "free true"], None),
    ("unlocks_elsewhere", ALL, [], "released an advisory lock on another"),
    ("closes_lock_elsewhere", ALL, [], "released an advisory lock on another"),
    ("reuses_temporary_table", ALL, [], "temporary table batch.*TRUNCATE"),
    ("calls_function_elsewhere", ALL, [], r"enforced.py:\d+ wrote through another"),
    ("writes_by_raw_cursor_elsewhere", ALL, [], "wrote through another"),
    ("reads_elsewhere", set(ALL) - {"async-psycopg"}, ["a", "saw 0"], None),
    ("reads_write_elsewhere", ASYNC, [], r"read public.ledger.*allow_stale_reads"),
    ("reads_function_write_elsewhere", set(ALL) - {"async-psycopg"}, [], r"read public.ledger.*allow_stale_reads"),
    ("sends_with_stale_reads", ALL, [], "rolled back"),
    ("binds_late", ALL, ["0", "1", "2"], None),
    ("rolls_back_function", SESSIONS, ["kept"], None),
    ("closes_after_function", SESSIONS, [], "closed or rolled back a session"),
    ("sends_while_reading", SESSIONS, ["a"], None),
    ("reads_through_second_async_engine", ASYNC, ["a", "0"], None),
    ("gathers_row_locks", ASYNC, ["10"], None),
    ("gathers_open_sessions", ASYNC, ["10"], None),
    ("is_durable", DJANGO, [], "permanent.*durable=True.*atomic=False"),
    ("drains_buffer_after_commit", DJANGO, ["b"], None),
    ("has_robust_callback", DJANGO, ["next"], None),
    ("wraps_statements", DJANGO, ["a", "after ''"] * 3, None),
    ("closes_with_tenant", DJANGO, [], "closed its connection after setting app.tenant"),
    ("sets_tenant_again_after_close", DJANGO, ["acme", "globex"], None),
    ("iterates_with_locks", DJANGO, ["a", "A"], None),
    ("reports_progress", DJANGO, ["saw 1"], "failed"),
    ("updates_state", DJANGO, ["PROGRESS"], "failed"),
    ("calls_procedure_on_other_alias", DJANGO, [], "wrote through Django's 'other' connection"),
    ("forks", DJANGO, ["a", "child in job: 0"], None),
    ("writes_in_fork", DJANGO, [], "wrote through Django's 'default' connection in a child process"),
    ("reads_in_fork", DJANGO, [], "read public.ledger through Django's 'default' connection in a child process"),
    ("reads_in_earlier_fork", DJANGO, [], "read public.ledger through .* in a child process"),
]
POOLED = ("own-psycopg2", "django-psycopg", "factory-psycopg2", "async-psycopg")
SCHEMA = """
CREATE FUNCTION add_note(text, text) RETURNS int LANGUAGE sql AS
    'INSERT INTO ledger (job_id, note) VALUES ($1, $2) RETURNING 1';
CREATE TABLE deferred (n int UNIQUE INITIALLY DEFERRED);
CREATE SEQUENCE broken;
CREATE TABLE counter AS SELECT 0 AS n;
CREATE TABLE cache AS SELECT 0 AS n;
CREATE TABLE balance AS SELECT 0 AS n
"""
#: The jobs that send or apply another one, which must run.
WITH_INNER_JOB = ("applies", "sends_while_reading")
#: The error of each job that fails after its commit.
AFTER_COMMIT = {
    "calls_function_after_commit": "job.commit() has completed this job",
    "commits_early": "job.commit() has completed this job",
    "callback_raises": "callback failed",
    "times_out_in_callback": "SoftTimeLimitExceeded",
}


class Scenarios:
    is_pooled = False

    @pytest.fixture(scope="class")
    @classmethod
    def site(cls, servers, tmp_path_factory):
        url, broker = servers.databases().make(), servers.redis_url()
        pooler = servers.own_pgbouncer(url) if cls.is_pooled else None
        log = tmp_path_factory.mktemp(cls.adapter) / "log"
        environment = {"ADAPTER": cls.adapter, "POOLED": "1" if pooler else ""}
        site = Site(broker, pooler.url if pooler else url, log, environment=environment)
        site.options = ["-I", "tests.rigs.apps.patient_bundles"]
        site.state, site.client, site.place = State(url), client(broker), Place(url)
        site.state.sql(SCHEMA)
        yield site.start()
        site.end()
        site.client.close()
        site.state.close()
        site.place.database.dispose()
        if pooler:
            servers.discard(pooler)
        servers.databases().drop(url)

    @pytest.mark.slow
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
        until(lambda: len(site.notes(job_id)) >= len(notes))
        assert site.notes(job_id) == notes
        if name in WITH_INNER_JOB:
            assert site.notes(site.wait(f"{job_id}-inner")) == ["a"]
        else:
            assert (site.state.inbox(f"{job_id}-inner"), site.state.fence(f"{job_id}-inner")) == (None, None)
        if name in AFTER_COMMIT:
            assert AFTER_COMMIT[name] in until(lambda: site.state.letter(f"{job_id}#after-commit")).traceback
        else:
            assert site.state.letter(f"{job_id}#after-commit") is None
        if name == "registers_callbacks":  # which follow that of `enforced.Tracker`
            assert not site.has_logged("assert self.depth")

    @pytest.mark.slow
    def test_link_follows_a_job_that_commits_early(self, site):
        link = site.client.signature("writes", immutable=True, task_id="after-early-commit")
        job_id = site.wait(site.client.send_task("commits_early", link=link).id)
        assert site.state.fence(site.wait("after-early-commit")) == "done"
        assert site.notes(job_id) == ["a", "saw 1"]

    def test_failed_callback_leaves_a_dead_letter_whose_replay_writes_nothing(self, site):
        job_id, place = site.wait(site.send("callback_raises")), site.place
        letter = until(lambda: site.state.letter(f"{job_id}#after-commit"))
        assert (letter.error_type, letter.task) == ("KeyError", "callback_raises")
        site.send("callback_raises", job_id)
        site.wait(site.send("writes"))
        assert replay(place.database, place.store, "tests", letter.id, "test", place.events) == "resolved"
        assert (site.state.inbox(letter.job_id), site.notes(job_id)) == (None, ["a", "saw 1"])


class Conformance(Scenarios):
    def test_failed_callback_in_a_shared_transaction_is_blamed_on_its_job(self, site):
        jobs = [site.send("shares_and_fails_after_commit", f"{n}-{'bad' if n == 7 else 'good'}") for n in range(15)]
        until(lambda: site.state.letter("7-bad#after-commit"))
        assert [job_id for job_id in map(site.wait, jobs) if site.state.letter(f"{job_id}#after-commit")] == ["7-bad"]

    @pytest.mark.parametrize("task", ["shares_a_thread_local", "shares_a_global"])
    def test_callback_in_a_shared_transaction_sees_its_own_state(self, site, task):
        for job_id in [site.send(task) for _ in range(15)]:
            until(lambda job_id=job_id: len(site.notes(job_id)) == 2)
            assert set(site.notes(job_id)) == {"a", job_id}

    def test_message_for_another_broker_goes_there_once_the_job_commits(self, site, servers):
        broker = servers.redis_url()
        for fails in (True, False):
            sent = site.client.send_task("sends_to_other_broker", headers={"broker": broker, "fails": fails})
            assert bool(site.state.letter(site.wait(sent.id))) == fails
        with Connection(broker) as connection, connection.SimpleQueue("elsewhere") as queue:
            received = queue.get(timeout=30)
            received.ack()
            assert received.decode()[0] == [sent.id], "the first job was rolled back"

    def test_class_listener_cannot_commit_the_fence_of_a_failing_job(self, site):
        job_id = site.wait(site.client.send_task("fails_after_listener", expires=3600).id)
        assert re.search("SQLAlchemy listener|may not commit|handler failed", site.state.letter(job_id).error_message)
        assert site.notes(job_id) == []

    def test_each_job_that_leaves_an_object_in_a_second_scoped_session_is_rejected(self, site):
        for task in ["opens_second_session"] * 2 + ["adds_to_second_session"] * 5:
            letter = site.state.letter(site.wait(site.send(task)))
            assert ("did not commit them" in getattr(letter, "error_message", "")) == task.startswith("adds")

    def test_retry_and_replay_resume_from_checkpoint(self, site):
        job_id, place = site.wait(site.send("checkpoints")), site.place
        assert site.notes(job_id) == ["0", "1", "2"]
        replay(place.database, place.store, "tests", site.state.letter(job_id).id, "test", place.events)
        assert site.notes(site.wait(job_id)) == ["0", "1", "2", "3"]
        assert site.state.letter(job_id) is None

    @pytest.mark.slow
    def test_killed_and_duplicated_import_writes_each_row_once(self, site):
        job_id = site.wait(site.send("imports", site.send("imports")))
        assert sorted(map(int, site.notes(job_id))) == list(range(10_000))

    @pytest.mark.slow
    def test_locked_increments_lose_nothing_and_waiting_costs_no_attempt(self, site):
        with site.place.database.engine.connect() as connection, Session(connection) as session:
            assert take_lock(DirectSql.of(session), "tests/counter:", 0)
            jobs = [site.send("increments")]
            assert until(lambda: site.state.inbox(jobs[0])).attempts == 0
        for job_id in jobs + [site.send("increments") for _ in range(199)]:
            site.wait(job_id)
        assert site.state.sql("SELECT n FROM counter") == [(200,)]

    def test_next_holder_of_a_lock_sees_the_cache_that_a_callback_has_updated(self, site):
        jobs = [site.send("credits_from_cache") for _ in range(4)]
        assert sorted(note for job_id in jobs for note in site.notes(site.wait(job_id))) == list("1234")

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
        table = ENFORCED if metafunc.cls.is_pooled else CASES if adapter.startswith("flask") else CASES + ENFORCED
        cases = [pytest.param(name, *rest, id=name) for name, adapters, *rest in table if adapter in adapters]
        metafunc.parametrize(("name", "notes", "error"), cases)


for adapter in ALL:
    class_name = "Test" + adapter.title().replace("-", "")
    marks = [] if adapter in USUAL else [pytest.mark.slow]  # each class starts a worker
    globals()[class_name] = type(class_name, (Conformance,), {"adapter": adapter, "pytestmark": marks})
    if adapter in POOLED:
        options = {"adapter": adapter, "is_pooled": True, "pytestmark": [pytest.mark.pgbouncer]}
        globals()[f"{class_name}Pooled"] = type(f"{class_name}Pooled", (Scenarios,), options)
