"""A job with `atomic=False` keeps its own commits, and ends like any other job."""

from dataclasses import replace

import pytest

from harness.maintenance.replay import replay
from tests.rigs.dead_letters import arrival, message
from tests.rigs.workers import until


def test_commits_are_real_and_duplicates_do_not_run(site):
    job_id = site.wait(site.send("writes"))
    site.send("writes", job_id)
    site.wait(site.send("writes"))
    assert site.notes(job_id) == ["a", "saw 1"]
    assert site.state.sql("SELECT * FROM core.holders WHERE job_id = :id", id=job_id) == []


def test_failed_job_is_retried_dead_lettered_and_replayed(site):
    job_id = site.wait(site.send("fails"))
    letter = site.state.letter(job_id)
    assert (site.notes(job_id), letter.reason, letter.attempts) == (["1", "2"], "exhausted", 2)
    replay(
        site.place.database, site.place.store, "tests", letter.id, "test", site.place.events, "checked", no_effect=True
    )
    until(lambda: site.state.fence(job_id) == "done", 60)
    assert (site.notes(job_id), site.state.letter(job_id)) == (["1", "2", "1"], None)


@pytest.mark.parametrize(
    ("task", "notes", "reason"),
    [
        ("deadlocks", ["a"], "permanent"),
        ("loses_connection", ["a"], "permanent"),
        ("exceeds_soft_limit", [], "timed_out"),
        ("exceeds_hard_limit", [], "timed_out"),
        ("charges", ["charged"], "outcome_unknown"),
        ("commits_early", [], "permanent"),
    ],
)
def test_nothing_runs_again_unless_the_job_asks(site, task, notes, reason):
    job_id = site.wait(site.send(task))
    letter = site.state.letter(job_id)
    assert (site.notes(job_id), letter.reason, letter.attempts) == (notes, reason, 1)
    # Leases may be released after the outcome's commit. The timeout is shorter than a lease.
    until(lambda: not site.state.sql("SELECT FROM core.holders WHERE job_id = :id", id=job_id), 20, "no lease is left")


def test_explicit_retry_overrides_an_empty_retry_option(site):
    assert site.notes(site.wait(site.send("retries_itself"))) == ["0", "1"]


def test_retry_can_change_the_arguments_without_causing_a_conflict(site):
    job_id = site.wait(site.send("pages", page=0))
    site.send("pages", job_id, page=0)
    site.wait(site.send("writes"))
    assert site.notes(job_id) == ["0", "continued", "1", "1", "continued", "2"]
    assert [letter for letter in site.state.letters() if letter.task == "pages"] == []


def test_ignore_ends_the_job_unless_it_would_strand_callbacks(site):
    job_id = site.wait(site.send("ignores"))
    assert (site.notes(job_id), site.state.fence(job_id)) == (["a"], "done")
    linked = site.client.send_task("ignores", link=site.client.signature("writes", immutable=True)).id
    assert site.state.letter(site.wait(linked)).reason == "permanent"


def test_crashes_count_towards_the_delivery_limit_and_use_no_attempt(site):
    job_id = site.wait(site.send("crashes"))
    assert site.notes(job_id) == ["1/1", "1/2", "1/3", "1/4", "1/5"]
    letter = site.state.letter(job_id)
    assert letter.reason == "crashed"
    assert "delivered 5 times" in letter.error_message
    assert "SIGKILL" in letter.error_message


def test_checkpoint_is_stored_at_once_and_counts_as_progress(site):
    job_id = site.wait(site.send("checkpoints"))
    assert (site.notes(job_id), site.state.fence(job_id)) == (list("0123456"), "done")


def test_coroutine_is_awaited(site):
    assert site.notes(site.wait(site.send("awaits"))) == ["awaited"]


def test_running_job_holds_no_transaction_and_drops_a_second_delivery(site):
    job_id = site.wait_for_note(site.send("gated", key="second delivery"), "start")
    site.send("gated", job_id, key="second delivery")
    site.wait(site.send("writes"))
    fence_locks = "SELECT FROM pg_locks WHERE relation = 'core.processed_jobs'::regclass AND mode = 'RowExclusiveLock'"
    until(
        lambda: (
            not site.state.sql(
                f"{fence_locks} AND database = (SELECT oid FROM pg_database WHERE datname = current_database())"
            )
        )
    )
    site.add_note(job_id)
    assert site.notes(site.wait(job_id)) == ["start", "go", "end"]


def test_chain_continues_after_the_job(site):
    first, second = (site.client.signature("writes", immutable=True) for _ in range(2))
    result = (first | second).delay()
    assert site.notes(site.wait(result.id)) == site.notes(site.wait(result.parent.id)) == ["a", "saw 1"]


def test_running_job_holds_its_ordering_key(site):
    with site.place.database.begin() as session:
        for number, (job_id, task) in enumerate([("ordered-1", "gated"), ("ordered-2", "writes")]):
            sent = replace(message(job_id, task, {}), queue="jobs")
            job = arrival(job_id, task, "tests", message=sent, ordering_key="k", sequence=number + 1)
            site.place.store.inbox.add(session, job, fresh=True)
    site.wait_for_note("ordered-1", "start")
    site.wait(site.send("writes"))
    assert site.notes("ordered-2") == []
    site.add_note("ordered-1")
    assert site.notes(site.wait("ordered-2")) == ["a", "saw 1"]


def test_eta_is_honoured(site):
    job_id = site.client.send_task("writes", countdown=3600).id
    until(lambda: site.state.inbox(job_id))
    assert (site.state.fence(job_id), site.notes(job_id)) == ("waiting", [])


# lock=


@pytest.mark.parametrize("waiter", ["locked_atomic", "gated"])
def test_lock_is_held_until_the_handler_returns(site, waiter):
    holder = site.wait_for_note(site.send("gated", key=waiter), "start")
    job_id = site.send(waiter, key=waiter)
    row = site.wait_until_parked(job_id)
    assert (row.relay_error, row.attempts, site.notes(job_id)) == (f"waits for: lock:{waiter}", 0, [])
    site.add_note(job_id)
    site.add_note(holder)
    assert site.state.fence(site.wait(job_id)) == "done"


def test_lock_of_an_atomic_job_excludes_the_other_kind(site):
    with site.state.block_handlers():
        holder = site.send("locked_atomic", key="both")
        until(site.state.running)
        job_id = site.send("gated", key="both")
        site.wait_until_parked(job_id)
    site.wait(holder)
    site.add_note(site.wait_for_note(job_id, "start"))
    site.wait(job_id)


def test_lock_is_held_through_after_commit_callbacks(site):
    holder = site.wait_for_note(site.send("locked_callback", key="cache"), "start")
    assert site.state.fence(holder) == "done"
    job_id = site.send("locked_atomic", key="cache")
    site.wait_until_parked(job_id)
    site.add_note(holder)
    assert site.notes(site.wait(job_id)) == ["ran"]


@pytest.mark.slow
def test_hot_lock_leaves_the_pool_free_and_serves_its_waiters_in_order(site):
    holder = site.wait_for_note(site.send("gated", key="hot"), "start")
    waiters = [site.send("locked_atomic", f"hot-{n:02}", key="hot") for n in range(30)]
    site.wait(site.send("writes"))
    site.wait_until_parked(waiters[-1])
    site.add_note(holder)
    for job_id in waiters:
        site.wait(job_id)
    order = [row[0] for row in site.state.sql("SELECT job_id FROM ledger WHERE job_id LIKE 'hot-%' ORDER BY id")]
    assert sorted(order) == waiters
    assert order[0] in waiters[:2]
    assert order[-1] in waiters[15:]


def test_long_and_unprintable_lock_names_stay_distinct(site):
    holder = site.wait_for_note(site.send("gated", key="\x00" + "é" * 5000 + "a"), "start")
    site.wait(site.send("locked_atomic", key="\x00" + "é" * 5000 + "b"))
    job_id = site.send("locked_atomic", key="\x00" + "é" * 5000 + "a")
    site.wait_until_parked(job_id)
    site.add_note(holder)
    site.wait(job_id)
