"""However a job ends, pruning eventually forgets it, unless it has an open dead letter."""

from contextlib import closing

from celery import Celery

from harness import Harness
from harness.ops.access.identity import Identity
from harness.ops.admin import Admin
from harness.schema import migrations
from harness.store.fence import FenceState
from tests.compat.migration.releases import writable_by_current_code
from tests.rigs.dead_letters import SERVICE, Place
from tests.rigs.forked import celery
from tests.rigs.specification import broker_url, sender, worker
from tests.rigs.workers import ROOT, until

__all__ = ["broker_url", "sender", "worker"]

PAST = "2001-01-01T00:00:00+00:00"
#: Each table that names jobs, apart from the audit log, which is kept on purpose.
TABLES = """SELECT table_name FROM information_schema.columns
    WHERE table_schema = 'core' AND column_name = 'job_id' AND table_name <> 'audit_log'"""
TIMES = """SELECT column_name FROM information_schema.columns
    WHERE table_schema = 'core' AND table_name = :table AND data_type LIKE 'timestamp%'"""


def pass_a_year(state):
    for (table,) in state.sql(TABLES):
        if columns := [f"{name} = {name} - interval '1 year'" for (name,) in state.sql(TIMES, table=table)]:
            state.sql(f"UPDATE core.{table} SET {', '.join(columns)}")


def list_remembered(state):
    return {job_id for (table,) in state.sql(TABLES) for (job_id,) in state.sql(f"SELECT job_id FROM core.{table}")}


def test_every_ending_is_forgotten_except_an_open_dead_letter(worker, sender, state):
    sends = {
        "done": ("credit", [1], {}),
        "done in a batch": ("credit_all", [1], {}),
        "done with a status": ("export", [], {}),
        "survivor": ("reindex", [], {}),
        "merged": ("reindex", [], {}),
        "dropped": ("remind", [], {"expires": PAST}),
        "expired": ("credit", [1], {"expires": PAST}),
        "too old": ("credit", [1], {"harness_sent_at": PAST}),
        "poison": ("credit", ["fifty"], {}),
        "undecodable": ("credit", [1], {"timelimit": "soon"}),
        "failed with a status": ("export", [True], {}),
        "replayed": ("pay", ["A"], {}),
        "open": ("pay", ["B"], {}),
    }
    for job_id, (task, args, headers) in sends.items():
        sender.send_task(task, args, task_id=job_id, headers=headers)
    until(lambda: all(map(state.settled, sends)), 60)
    assert state.sql("SELECT closed FROM core.processed_jobs WHERE job_id = 'dropped'") == [(True,)]
    sender.send_task("credit", [2], task_id="done")
    until(lambda: any(letter.reason == "conflict" for letter in state.letters()))
    sender.send_task("fails", task_id="cancelled")
    until(lambda: state.fence("cancelled") == "waiting")
    command = ["-A", worker.app, "harness", "cancel", "cancelled", "--note", "not needed"]
    cancelled = celery(command, worker.environment, ROOT)
    assert cancelled.returncode == 0, cancelled.stderr

    state.sql("INSERT INTO ledger (note) VALUES ('A')")
    sender.send_task("harness.replay", [state.letter("replayed").id])
    unwanted = [letter.id for letter in state.letters() if letter.job_id not in ("open", "replayed")]
    sender.send_task("harness.discard", [unwanted, "not needed"])
    until(lambda: [letter.job_id for letter in state.letters() if not letter.resolved_at] == ["open"])
    until(lambda: not state.sql("SELECT FROM core.inbox"))

    pass_a_year(state)
    sender.send_task("harness.prune")
    until(lambda: list_remembered(state) == {"open"})
    assert state.fence("open") == "dead"


def test_migration_closes_dropped_fences_and_leaves_those_of_open_dead_letters(empty_database):
    migrations.upgrade(empty_database, revision="0052")
    place = Place(empty_database)
    with writable_by_current_code(empty_database):
        place.fence("dropped", FenceState.DEAD)
        place.dead("open")
    place.run("UPDATE core.processed_jobs SET processed_at = now() - interval '8 days'")
    migrations.upgrade(empty_database)
    with closing(Harness(Celery(SERVICE, broker="memory://", set_as_current=False), database_url=place.url)) as harness:
        assert Admin(harness, Identity.superuser("ann")).maintenance.prune()["fences"] == 1
    assert place.run("SELECT job_id, closed FROM core.processed_jobs") == [("open", None)]
    place.database.dispose()
