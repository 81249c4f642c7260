"""Leases, charges and the status start commit before the job's transaction. A run that never starts takes them back."""

import math
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest
from sqlalchemy import text

from harness import Limit
from harness.db.dbapi.direct import DirectSql
from harness.delivery.progress import Reporter
from harness.delivery.types import Delivery, External
from harness.features.limits.step import LimitsStep
from harness.features.status.step import StatusStep
from harness.outcomes.outcome import Completed, Dead, Deferred, Duplicate, Stale
from harness.store.leases.locks import take_lock
from tests.delivery.running import DELIVERY, never, throw, write
from tests.rigs.dead_letters import SERVICE, arrival
from tests.rigs.workers import until

STATUS = StatusStep(lambda result: None, binding=True)
WATCHED = {"status": True, "steps": (STATUS,)}
COPY = replace(DELIVERY, worker="other")


def limit(**numbers):
    return LimitsStep(((Limit("api", **numbers), None),))


def read_holders(runner):
    return [tuple(row) for row in runner.place.run("SELECT name, worker FROM core.holders ORDER BY name")]


def read_progress(runner):
    return [tuple(row) for row in runner.place.run("SELECT * FROM core.job_progress")]


def read_report(runner):
    return runner.place.run("SELECT worker, done FROM core.job_progress")


def count_starts_paid(runner):
    [(starts,)] = runner.place.run("SELECT round(extract(epoch FROM paid_at - now()) / spacing) FROM core.limit_keys")
    return starts


def expire_leases(runner):
    with runner.place.database.begin() as session:
        session.execute(text("UPDATE core.holders SET expires_at = now() - interval '1 s'"))
        return runner.place.store.holders.expire(DirectSql.of(session), SERVICE, 0.0, 10)


def test_duplicate_returns_its_slot_and_its_start(runner):
    steps = (limit(concurrency=1, rate="1/h", burst=2),)
    assert runner.run(steps=steps) == Completed(None)
    assert isinstance(runner.run(never, COPY, steps=steps), Duplicate)
    assert (read_holders(runner), count_starts_paid(runner)) == ([], 1)
    assert runner.run(delivery=Delivery(arrival("next")), steps=steps) == Completed(None)


def test_duplicate_returns_no_start_that_a_later_job_was_timed_by(runner):
    """With its start back, a third job could begin together with the later one."""
    steps = (limit(rate="1/h"),)
    runner.run(steps=steps)
    runner.place.run("DELETE FROM core.limit_keys")
    an_hour_later = "UPDATE core.limit_keys SET charged_at = now() + interval '1 h', paid_at = now() + interval '2 h'"
    runner.at("acquire committed", lambda: runner.place.run(an_hour_later))
    assert isinstance(runner.run(never, COPY, steps=steps), Duplicate)
    assert count_starts_paid(runner) == 2


@pytest.mark.parametrize("fails", [False, True], ids=["done", "waiting"])
def test_duplicate_leaves_the_status_alone(runner, fails):
    runner.run(lambda session, job: (job.progress(7), fails and throw(ValueError())), **WATCHED)
    before = read_progress(runner)
    assert isinstance(runner.run(never, COPY, **WATCHED), Stale if fails else Duplicate)
    assert (read_progress(runner), read_holders(runner)) == (before, [])


def test_copy_of_a_running_job_does_not_disturb_it(runner):
    options = {"status": True, "steps": (limit(concurrency=2), STATUS)}
    runner.shorten_waits()

    def handler(session, job):
        before = read_progress(runner), read_holders(runner)
        with ThreadPoolExecutor(1) as pool:
            assert isinstance(pool.submit(runner.run, never, COPY, **options).result(), Deferred)
        assert (read_progress(runner), read_holders(runner)) == before
        job.progress(7)

    assert runner.run(handler, **options) == Completed(None)
    assert read_report(runner) == [("", 7)]


def test_run_that_was_overtaken_before_its_transaction_is_a_duplicate(runner):
    runner.at("acquire committed", lambda: runner.run(lambda session, job: job.progress(7), COPY, **WATCHED))
    assert isinstance(runner.run(never, **WATCHED), Duplicate)
    assert (read_report(runner), read_holders(runner)) == (
        [("other", 7)],
        [],
    )


def test_run_whose_start_a_copy_has_replaced_starts_again(runner):
    def start_copy():
        assert STATUS.acquire_alone(runner.build_context(COPY, **WATCHED), ((), {})) is None

    runner.at("acquire committed", start_copy)
    assert isinstance(runner.run(lambda session, job: job.progress(7), **WATCHED), Completed)
    assert (read_report(runner), read_holders(runner)) == ([("", 7)], [])


@pytest.mark.parametrize("has_failed", [False, True])
def test_job_that_waits_for_its_lock_has_not_started(runner, has_failed):
    options = {"status": True, "steps": (limit(concurrency=1, rate="1/h", burst=2), STATUS), "lock": lambda *_: "k"}
    if has_failed:
        runner.run(lambda session, job: (job.progress(7), throw(ValueError())), **options)
    before = read_progress(runner)
    with runner.place.database.begin() as session:
        take_lock(DirectSql.of(session), f"{SERVICE}/k", 0)
        outcome = runner.run(never, runner.relay() if has_failed else DELIVERY, **options)
    assert outcome.failure.error_type == "Locked"
    assert (read_progress(runner), read_holders(runner), count_starts_paid(runner)) == (before, [], has_failed)


def test_slot_that_expired_before_the_transaction_is_not_used(runner):
    steps = (limit(concurrency=1),)

    def give_slot_away():
        assert expire_leases(runner) == 1
        assert steps[0].acquire_alone(runner.build_context(Delivery(arrival("next"))), ((), {})) is None

    runner.at("acquire committed", give_slot_away)
    outcome = runner.run(never, steps=steps)
    assert (outcome.failure.error_type, outcome.attempt) == ("Held", 0)


@pytest.mark.parametrize("external", [None, External(60.0)], ids=["fenced", "external"])
@pytest.mark.parametrize("isolation", ["read committed", "serializable"])
def test_open_transaction_keeps_its_slot_and_can_be_renewed(runner, isolation, external):
    database = runner.place.database
    runner.place.run(f"ALTER DATABASE {database.url.database} SET default_transaction_isolation = '{isolation}'")
    database.engine.dialect.default_isolation_level = isolation.upper()
    database.dispose()

    def renew():
        assert expire_leases(runner) == 0
        with database.begin("renew_leases") as session:
            runs = session.scalars(text("SELECT generation FROM core.holders")).all()
            runner.place.store.holders.renew(DirectSql.of(session), runs, 60.0)
        return runner.place.run("SELECT expires_at > now() FROM core.holders")

    def handler(session, job):
        write(session)
        with ThreadPoolExecutor(1) as pool:
            return pool.submit(renew).result()

    assert runner.run(handler, steps=(limit(concurrency=1),), external=external) == Completed([(True,)])
    assert (runner.read_notes(), read_holders(runner)) == (["ran"], [])


@pytest.mark.parametrize(("isolation", "is_released_later"), [("read committed", False), ("repeatable read", True)])
def test_renewed_lease_of_a_watched_job_ends_with_its_commit_where_that_is_safe(runner, isolation, is_released_later):
    database = runner.place.database
    runner.place.run(f"ALTER DATABASE {database.url.database} SET default_transaction_isolation = '{isolation}'")
    database.engine.dialect.default_isolation_level = isolation.upper()
    database.dispose()
    releases = []
    runner.at("before release_leases", lambda: releases.append(True))

    def renew():
        runner.place.run("UPDATE core.holders SET expires_at = now() + interval '1 minute'")

    def handler(session, job):
        with ThreadPoolExecutor(1) as pool:
            pool.submit(renew).result()

    assert runner.run(handler, **WATCHED) == Completed()
    assert (bool(releases), read_holders(runner)) == (is_released_later, [])


@pytest.mark.parametrize(("fails", "point"), [(False, "work committed"), (True, "verdict committed")])
def test_last_report_commits_with_the_outcome_and_no_earlier_one_overwrites_it(runner, monkeypatch, fails, point):
    """The thread is still waiting for a connection with the first report."""
    monkeypatch.setattr(Reporter, "_impatient_until", math.inf)
    may_connect, threads, seen = threading.Event(), [], []
    runner.at("before progress", lambda: (threads.append(threading.current_thread()), may_connect.wait(60)))
    runner.at(point, lambda: seen.extend(runner.place.run("SELECT done FROM core.job_progress")))

    def handler(session, job):
        job.progress(1)
        until(lambda: threads)
        job.progress(2)
        if fails:
            raise NameError

    try:
        assert isinstance(runner.run(handler, **WATCHED), Dead | Deferred if fails else Completed)
    finally:
        may_connect.set()
        threads[0].join()
    assert seen == runner.place.run("SELECT done FROM core.job_progress") == [(2,)]
