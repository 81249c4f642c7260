"""A live worker renews its leases on every pool, and those of a dead one expire."""

import os
import signal
import time
from datetime import UTC, datetime, timedelta

import pytest

from harness.relay import reaper
from harness.schema.migrations import grants
from tests.delivery.non_atomic.site import Site, open_site
from tests.rigs.freezing import frozen_after_update
from tests.rigs.workers import Worker, until

SHORT = {"harness_run_lease": 3}


class FreshSite(Site):
    """gevent has to patch the process before anything is imported."""

    _process = Worker._process


@pytest.mark.parametrize("pool", ["prefork", "threads", "solo", "gevent"])
def test_lease_is_renewed_while_the_handler_keeps_the_process_busy(redis_url, database, tmp_path, pool):
    site_class = FreshSite if pool == "gevent" else Site
    with open_site(redis_url, database, tmp_path / "log", site_class=site_class, options=["-P", pool], **SHORT) as site:
        assert site.notes(site.wait(site.send("fails"))) == ["1", "2"]
        job_id = site.wait_for_note(site.send("spins", seconds=600), "start")
        first = site.get_expiry(job_id)
        until(lambda: (site.get_expiry(job_id) or first) > first, 60)


@pytest.mark.slow
def test_job_and_lock_of_a_killed_worker_are_freed_without_an_operator(broker_url, database, tmp_path):
    with open_site(broker_url, database, tmp_path / "log", concurrency=3, harness_run_lease=8) as site:
        holder = site.wait_for_note(site.send("gated", key="k"), "start")
        external = site.wait_for_note(site.send("gated_external"), "start")
        site.wait_until_parked(waiter := site.send("locked_atomic", key="k"))
        site.kill()
        site.add_note(holder)
        site.start()
        assert site.notes(site.wait(waiter)) == ["ran"]
        assert site.notes(site.wait(holder)) == ["start", "go", "start", "end"]
        assert site.notes(site.wait(external)) == ["start"]
        assert site.state.letter(external).reason == "outcome_unknown"


def test_timeout_is_recorded_before_prefetched_jobs_take_the_pool(redis_url, database, tmp_path):
    with open_site(redis_url, database, tmp_path / "log", concurrency=1) as site:
        first = site.wait_for_note(site.send("gated", key="first"), "start")
        timed_out, *_ = site.send("exceeds_hard_limit"), site.send("fails"), site.send("gated", key="last")
        site.add_note(first)
        assert site.state.letter(site.wait(timed_out)).reason == "timed_out"


def test_termination_is_recorded_before_prefetched_jobs_take_the_pool(redis_url, database, tmp_path):
    with open_site(redis_url, database, tmp_path / "log", concurrency=1) as site:
        stopped = site.wait_for_note(site.send("gated", key="first"), "start")
        prefetched = site.send("gated", key="last")
        until(lambda: prefetched in site.text(), 60, "the worker has received it")
        until(lambda: site.client.control.revoke(stopped, terminate=True, signal="SIGKILL", reply=True), 60)
        assert site.state.letter(site.wait(stopped)).reason == "revoked"


@pytest.mark.rabbitmq
def test_run_outlasts_the_consumer_timeout(servers, database, tmp_path):
    broker = servers.own_rabbitmq("{consumer_timeout, 2000}, {channel_tick_interval, 500}")
    try:
        with open_site(broker.url, database, tmp_path / "log", harness_run_lease=10) as site:
            job_id = site.wait_for_note(site.send("gated"), "start")
            until(lambda: site.has_logged(f"stale job_id={job_id}"), 120)
            first = site.get_expiry(job_id)
            until(lambda: site.get_expiry(job_id) > first, 60)
            site.add_note(job_id)
            assert site.notes(site.wait(job_id)) == ["start", "go", "end"]
    finally:
        servers.discard(broker)


def test_run_outlasts_a_database_outage_longer_than_its_lease(redis_url, own_postgres, own_database, tmp_path):
    with open_site(redis_url, own_database, tmp_path / "log", harness_run_lease=8) as site:
        job_id = site.wait_for_note(site.send("gated"), "start")
        site.wait_until_parked(waiter := site.send("locked_atomic", key=""))
        own_postgres.stop()
        stopped = datetime.now(UTC)
        until(lambda: datetime.now(UTC) > stopped + timedelta(seconds=8))
        own_postgres.start()
        until(lambda: site.get_expiry(job_id) > datetime.now(UTC), 60)
        assert site.notes(waiter) == []
        site.add_note(job_id)
        assert site.notes(site.wait(job_id)) == ["start", "go", "end"]
        site.wait(waiter)


def test_shutdown_waits_out_a_failover_to_record_a_finished_run(redis_url, own_postgres, own_database, tmp_path):
    gate = tmp_path / "gate"
    with open_site(redis_url, own_database, tmp_path / "log", concurrency=1) as site:
        site.wait_for_note(site.send("waits_for_file", path=str(gate)), "start")
        own_postgres.kill()
        site.terminate()
        site.wait_for_log("Warm shutdown")
        released = time.monotonic()
        gate.touch()
        site.wait_for_log("PostgreSQL is unavailable at shutdown")
        assert time.monotonic() - released >= 6
        assert site.process.wait(60) == 0


@pytest.mark.slow
def test_frozen_worker_cannot_complete_a_job_that_was_taken_over(redis_url, database, tmp_path):
    with open_site(redis_url, database, tmp_path / "frozen", **SHORT) as frozen:
        job_id = frozen.wait_for_note(frozen.send("gated"), "start")
        os.killpg(frozen.process.pid, signal.SIGSTOP)
        # A frozen relay may hold locks, which PostgreSQL would release after its idle timeout.
        others = "datname = current_database() AND pid <> pg_backend_pid()"
        frozen.state.sql(f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE {others}")
        with open_site(redis_url, database, tmp_path / "other", **SHORT) as other:
            other.wait_for_note(job_id, "start", times=2)
            other.add_note(job_id)
            other.wait(job_id)
        os.killpg(frozen.process.pid, signal.SIGCONT)
        frozen.wait_for_note(job_id, "end", times=2)
        frozen.wait(frozen.send("writes"))
        assert (frozen.state.fence(job_id), frozen.state.inbox(job_id), frozen.state.letters()) == ("done", None, [])


@pytest.mark.slow
def test_job_is_taken_over_from_a_worker_that_freezes_while_it_renews_the_lease(redis_url, database, tmp_path):
    with open_site(redis_url, database, tmp_path / "frozen", harness_relay="off", **SHORT) as frozen:
        job_id = frozen.wait_for_note(frozen.send("gated"), "start")
        with (
            frozen_after_update(frozen, frozen.state, "core.holders", job_id),
            open_site(redis_url, database, tmp_path / "other", **SHORT) as other,
        ):
            other.wait_for_note(job_id, "start", times=2)
            other.add_note(job_id)
            other.wait(job_id)
        assert frozen.state.fence(job_id) == "done"


@pytest.mark.slow
def test_job_waits_for_its_grants_and_locks_work_without_them(redis_url, database, old_grants, tmp_path):
    old_grants()
    with open_site(redis_url, database, tmp_path / "log") as site:
        assert site.notes(site.wait(site.send("locked_atomic", key="k"))) == ["ran"]
        job_id = site.send("writes")
        row = until(lambda: (row := site.state.inbox(job_id)) and row.failures and row)
        assert "harness migrate" in row.failures[0]["message"]
        assert (row.attempts, site.notes(job_id)) == (0, [])
        [(role,)] = site.state.sql("SELECT current_user")
        site.state.sql("; ".join(["SET LOCAL ROLE NONE", *grants("core", role)]))
        site.state.sql("UPDATE core.inbox SET available_at = now()")
        assert site.notes(site.wait(job_id)) == ["a", "saw 1"]


@pytest.fixture
def clock(monkeypatch):
    class Clock:
        now = 1000.0

        def monotonic(self):
            return self.now

    monkeypatch.setattr(reaper, "time", made := Clock())
    return made


def test_nothing_expires_until_a_full_lease_after_an_outage(place, state, clock, monkeypatch):
    graces, expire = [], place.store.holders.expire
    monkeypatch.setattr(
        place.store.holders, "expire", lambda sql, service, grace, limit: expire(sql, service, graces.pop(), limit)
    )
    running = reaper.Reaper(place.database, place.store, "tests", lease=30, poll=0.5)

    def count_after(seconds, grace=0):
        for _ in range(seconds):
            clock.now += 1
            graces.append(grace)
            running.step()
        return len(state.sql("SELECT FROM core.holders"))

    def add_expired():
        state.sql("INSERT INTO core.holders VALUES (1, 'run', 'tests', 'c', 'j', 't', 'w', NULL, 1, now(), now())")

    add_expired()
    assert (count_after(10), count_after(1)) == (1, 0), "a new reaper lets workers renew first"
    add_expired()
    clock.now += 60
    assert (count_after(30), count_after(1)) == (1, 0)
    add_expired()
    assert count_after(1, grace=10**8) == 1, "the server has just started"


def test_reaper_wakes_the_waiters_of_any_number_of_free_names(place, state, clock):
    state.sql("""
        INSERT INTO core.inbox
            (service, consumer, task, job_id, body, headers, properties, queue, relay_error, leased_until)
        SELECT 'tests', 'tests/t', 't', n || '-' || copy, '', '{}', '{}', 'jobs', 'waits for: lock:' || n, 'infinity'
        FROM generate_series(1, 1200) n, generate_series(1, 2) copy;
        INSERT INTO core.holders
        SELECT n, 'lock:' || n, 'tests', 'c', 'j', 't', 'w', NULL, 1, now(), 'infinity' FROM generate_series(1, 1100) n
    """)
    running = reaper.Reaper(place.database, place.store, "tests", lease=30, poll=0.5)
    for _ in range(3):
        clock.now += 1
        running.step()
    woken = state.sql("SELECT split_part(job_id, '-', 1)::int FROM core.inbox WHERE relay_error IS NULL ORDER BY 1")
    assert [row[0] for row in woken] == list(range(1101, 1201))
