"""Jobs that share a transaction behave as if each had run alone."""

import re

import pytest
from sqlalchemy import event, text

from harness.delivery.context import Context
from harness.delivery.types import Delivery, Timeouts
from harness.features.bundles.attempt import BundleCallbacks, Member, SharedAttempt, Sharing
from harness.store.fence import FenceState
from tests.delivery.running import Killed, spec_for, throw
from tests.rigs.dead_letters import arrival


@pytest.fixture(autouse=True)
def table(place):
    place.run("CREATE TABLE t (id text PRIMARY KEY DEFERRABLE INITIALLY DEFERRED)")


def writes(name, then=lambda session: None):
    def handler(session, job):
        session.execute(text("INSERT INTO t VALUES (:id)"), {"id": name})
        then(session)

    return handler


def together(place, *handlers, ids="012", tenants=(None, None, None), **callbacks):
    members = {n: Member(Delivery(arrival(ids[n], tenant=tenants[n])), one) for n, one in enumerate(handlers)}
    first = members[0].delivery
    context = Context(place.database, place.store, first, Timeouts(), spec_for(first))
    return SharedAttempt(context, members, BundleCallbacks(**callbacks)).run()


def stored(place):
    """Return the written rows and the fenced job IDs, each as one string."""
    queries = ("SELECT id FROM t", "SELECT job_id FROM core.processed_jobs")
    return tuple("".join(sorted(row[0] for row in place.run(query))) for query in queries)


def test_all_jobs_commit_together(place):
    result = together(place, writes("a"), lambda session, job: None, writes("b"))
    assert (list(result.done), result.sharing, stored(place)) == ([0, 1, 2], Sharing.WORKED, ("ab", "012"))


def test_failure_rolls_back_all_and_is_attributed_to_its_job(place):
    result = together(place, writes("a"), writes("b", lambda session: 1 / 0), writes("c"))
    assert (result.done, list(result.failed), stored(place)) == ({}, [1], ("", ""))


def test_failed_commit_leaves_nothing(place):
    result = together(place, writes("a"), writes("a"))
    assert (result.done, result.failed, stored(place)) == ({}, {}, ("", ""))


@pytest.mark.parametrize("ending", ["commit", "rollback"])
def test_ending_the_transaction_between_handlers_leaves_nothing(place, ending):
    connections = []
    first = writes("a", lambda session: connections.append(session.connection().connection))
    result = together(place, first, writes("b"), stop=lambda: getattr(connections[0], ending)())
    assert (result.done, stored(place)) == ({}, ("", ""))


def test_first_of_two_messages_with_one_id_wins(place):
    assert list(together(place, writes("a"), writes("b"), writes("c"), ids="001").done) == [0, 2]
    assert stored(place) == ("ac", "01")


@pytest.mark.parametrize("state", FenceState)
def test_job_that_already_has_a_fence_does_not_run(place, state):
    place.fence("1", state)
    assert list(together(place, writes("a"), writes("b"), writes("c")).done) == [0, 2]
    assert (stored(place), place.state("1")) == (("ac", "012"), state)


def test_transaction_never_spans_tenants(place):
    assert list(together(place, writes("a"), writes("b"), writes("c"), tenants=("x", None, "x")).done) == [0, 2]
    assert stored(place) == ("ac", "02")


@pytest.mark.parametrize(
    "sql",
    [
        "SET application_name = 'x'",
        "SET LOCAL search_path = other",
        "SELECT set_config('app.tenant', 'x', true)",
        "SELECT 1 INTO TEMP scratch",
    ],
)
def test_job_that_changes_session_state_is_last_in_its_transaction(place, sql):
    result = together(place, writes("a"), writes("b", lambda session: session.execute(text(sql))), writes("c"))
    assert (list(result.done), result.sharing, stored(place)) == ([0, 1], Sharing.IMPOSSIBLE, ("ab", "01"))


def test_stop_releases_fences_of_jobs_that_did_not_run(place):
    assert list(together(place, writes("a"), writes("b"), stop=lambda: True).done) == [0]
    assert stored(place) == ("a", "0")


def test_each_job_gets_its_own_session_and_options(place):
    seen = []

    def change(session):
        seen.append((dict(session.info), dict(session.connection().get_execution_options())))
        session.info["tenant"] = "x"
        session.connection().execution_options(schema_translate_map={None: "x"})

    together(place, writes("a", change), writes("b", change))
    assert seen == [({}, {}), ({}, {})]


def test_commit_listeners_run_once_per_job_around_the_real_commit(place):
    seen = []

    def listen(session, job):
        event.listen(session, "before_commit", lambda session: writes(job.id)(session, job))
        event.listen(session, "after_commit", lambda session: seen.append(stored(place)))

    together(place, listen, listen)
    assert [(notes, re.sub(r"#callbacks-\d{18}", "+", fences)) for notes, fences in seen] == [("01", "00+11+")] * 2
    assert stored(place) == ("01", "01")


def test_busy_fence_stops_the_task_from_sharing_for_a_while(place):
    with place.database.begin() as other:
        place.store.fence.take(other, Delivery(arrival("1")).key, FenceState.DONE, relayed=False)
        result = together(place, writes("a"), writes("b"))
        other.rollback()
    assert (result.done, result.failed, result.sharing, stored(place)) == ({}, {}, Sharing.CONTENDED, ("", ""))


def test_process_that_is_ended_commits_nothing(place):
    with pytest.raises(Killed):
        together(place, writes("a"), writes("b", lambda session: throw(Killed)), interrupts=lambda error: True)
    assert stored(place) == ("", "")


def test_each_fence_gets_the_digest_of_its_own_job_and_the_retention(place):
    members = {n: Member(Delivery(arrival(name, digest=name.encode())), writes(name)) for n, name in enumerate("cab")}
    first = members[0].delivery
    context = Context(place.database, place.store, first, Timeouts(remember=1e6), spec_for(first))
    SharedAttempt(context, members, BundleCallbacks()).run()
    fences = place.run("SELECT job_id, convert_from(digest, 'UTF8'), remember FROM core.processed_jobs ORDER BY 1")
    assert fences == [(name, name, 1e6) for name in "abc"]
