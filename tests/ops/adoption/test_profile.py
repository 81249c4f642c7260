"""A profile's counts and their storage in PostgreSQL."""

import pytest
from celery import Celery
from sqlalchemy import event

from harness import Harness
from harness.ops.adoption.observation import Observation
from harness.ops.adoption.profile import Collector, Profile
from harness.runtime import Runtime


def test_long_profile_reaches_the_collector():
    effects = {f"kind-{number}": [f"{'folder/' * 30}tasks.py:{number}"] for number in range(20)}
    sent, collector = Profile(runs=1, commits=1, writes=["INSERT rows"], effects=effects), Collector()
    collector.send("debit", sent)
    collector.save(None, force=True)  # without a database, it keeps what it has read
    assert collector._profiles == {"debit": sent}


def test_saving_many_profiles_takes_no_more_statements_than_saving_one(database, state):
    runtime = Runtime.of(Harness(Celery("saver", set_as_current=False), database_url=database).app)
    collector, statements = Collector(), []
    event.listen(runtime.shared.database.engine, "before_cursor_execute", lambda *call: statements.append(call[2]))

    def save(tasks):
        statements.clear()
        for number in range(tasks):
            collector.send(f"task-{number}", Profile(runs=number + 1))
        collector.save(runtime, force=True)
        return len(statements)

    save(1)  # the first one also connects
    assert save(30) == save(1)
    stored = dict(state.sql("SELECT task, (profile->>'runs')::int FROM core.task_profiles"))
    assert stored == {f"task-{number}": number + 1 for number in range(30)} | {"task-0": 3}
    runtime.shared.database.engine.dispose()


@pytest.mark.parametrize(
    ("statement", "commits"),
    [
        ("/* view */ update t set a = 1", 1),
        ("WITH gone AS (DELETE FROM t RETURNING *) SELECT 1", 1),
        ("WITH a AS (SELECT 1) SELECT * FROM t FOR UPDATE NOWAIT", 0),
        ("INSERT INTO django_celery_results_taskresult VALUES (1)", 0),
    ],
)
def test_only_application_writes_count_as_commits(statement, commits):
    observation = Observation(None)
    observation.executed(object(), "db", statement, autocommit=True)
    assert observation.finish(failed=False).commits == commits


def test_write_that_is_rolled_back_is_not_listed():
    observation, connection = Observation(None), object()
    for table, committed in [("drafts", False), ("orders", True)]:
        for _ in range(10):
            observation.executed(connection, "db", f'INSERT INTO "{table}" VALUES (1)', autocommit=False)
        observation.end_transaction(connection, committed=committed)
    profile = observation.finish(failed=False)
    assert (profile.commits, profile.writes) == (1, ["INSERT orders"])
