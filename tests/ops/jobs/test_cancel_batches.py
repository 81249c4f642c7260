"""Jobs that are cancelled together leave what they would leave one by one, in few statements."""

from contextlib import closing
from dataclasses import replace

import pytest
from celery import Celery
from sqlalchemy import Engine, event

from harness import Harness
from harness.ops.access.identity import Identity
from harness.ops.admin import Admin
from harness.ops.jobs import actions
from harness.store.fence import FenceState, Key
from harness.store.waiting import JobFilter
from tests.ops.console.scenes import Scene
from tests.rigs.dead_letters import SERVICE, message
from tests.rigs.waiting_jobs import add, add_to_outbox

#: Table contents without IDs and times.
ROWS = """
    SELECT 'dead letter', to_jsonb(d) - ARRAY['id', 'created_at', 'updated_at', 'alerted_at', 'failures']
        - ARRAY['lineage', 'reviewed_at']
        || jsonb_build_object('alerted', alerted_at IS NOT NULL, 'failures', (
            SELECT jsonb_agg(f - ARRAY['at', 'failed_after']) FROM jsonb_array_elements(failures) f
        )) FROM core.dead_letters d
    UNION ALL SELECT 'inbox', to_jsonb(consumer) FROM core.inbox
    UNION ALL SELECT 'fence', to_jsonb(f) - 'processed_at' FROM core.processed_jobs f
    UNION ALL SELECT 'place', to_jsonb(p) - 'letter_id' FROM core.order_places p
    UNION ALL SELECT 'request', to_jsonb(cancellation) FROM core.job_outcomes
    UNION ALL SELECT 'audit', to_jsonb(a) - ARRAY['id', 'at', 'letter_id', 'message_sha256']
        || jsonb_build_object('has_message', message_sha256 IS NOT NULL) FROM core.audit_log a
    ORDER BY 1, 2
"""


@pytest.fixture
def admin(place):
    app = Celery(SERVICE, broker="memory://", backend="cache+memory://", set_as_current=False)
    with closing(Harness(app, database_url=place.url, sentry=False)) as harness:

        @harness.job(name="pay", shared=False)
        def pay(account: int) -> None: ...

        yield Admin(harness, Identity.superuser("kim"))


def cancel_all(admin):
    return admin.steering.cancel_rows(admin.steering.select(JobFilter(), 1000), "flood")


def test_batch_matches_individual_cancellations(admin, place, monkeypatch):
    events, found = [], []
    admin.harness.events.subscribe(events.append)
    for together in (actions.cancel_batch, lambda *_: {}):
        monkeypatch.setattr(actions, "cancel_batch", together)
        place.run("SET LOCAL session_replication_role = replica; DELETE FROM core.audit_log")
        for table in ("dead_letters", "inbox", "processed_jobs", "order_places", "job_outcomes"):
            place.run(f"DELETE FROM core.{table}")
        add(place, "plain", tenant="A", correlation_id="c", priority=3)
        add(place, "ordered", ordering_key="k", sequence=9)
        add(place, "chained", message=replace(message("chained"), body=b'[[], {}, {"errbacks": [{"task": "x"}]}]'))
        for state in (FenceState.WAITING, FenceState.DONE, FenceState.CLAIMED):
            add(place, str(state), failure="transient")
            place.fence(str(state), state)
        Scene(place, admin.harness).add("j").stop()
        admin.review.replay(place.dead("replayed"))
        add_to_outbox(place, "mail")
        events.clear()
        cancelled = cancel_all(admin)
        reported = sorted((each.job_id, each.reason, each.attempt, each.message) for each in events)
        found.append([sorted(cancelled), *reported, *map(tuple, place.run(ROWS))])
    assert found[0] == found[1]
    assert {"plain", "ordered", "waiting", "replayed", "mail"} <= {*found[0][0]}
    assert {"done", "claimed"}.isdisjoint(found[0][0])


def test_running_job_is_left_and_the_others_are_cancelled(admin, place):
    for job_id in "abc":
        add(place, job_id)
    with place.database.begin() as running:
        place.store.fence.take(running, Key("b", f"{SERVICE}/pay"), FenceState.WAITING, relayed=False)
        assert cancel_all(admin) == ["a", "c"]
    assert place.run("SELECT job_id FROM core.inbox") == [("b",)]


def test_cancelled_survivor_revokes_the_jobs_that_were_merged_into_it(admin, place):
    Scene(place, admin.harness).merge().add("new")
    assert cancel_all(admin) == ["new"]
    assert [admin.harness.app.AsyncResult(job_id).state for job_id in ("new", "j")] == ["REVOKED", "REVOKED"]


@pytest.mark.parametrize(
    ("act", "most", "left"),
    [(cancel_all, 30, 300), (lambda admin: admin.erasure.erase("left", tenant="A", unfinished=True), 120, 0)],
    ids=["cancel", "erase"],
)
def test_300_jobs_take_few_statements(admin, place, act, most, left):
    for number in range(300):
        add(place, f"job-{number}", tenant="A")
    statements = []

    def count(connection, cursor, statement, *more):
        statements.append(statement)

    event.listen(Engine, "before_cursor_execute", count)
    try:
        act(admin)
    finally:
        event.remove(Engine, "before_cursor_execute", count)
    assert len(statements) <= most
    assert place.one("SELECT count(*) FROM core.processed_jobs WHERE state = 'dead'") == 300
    assert place.run("SELECT (SELECT count(*) FROM core.inbox), count(*) FROM core.dead_letters") == [(0, left)]
