"""`once()` on real workers: each step commits once across crashes, retries and every kind of replay."""

import os
import random
from contextlib import closing
from copy import copy
from uuid import uuid4

import pytest
from celery import Celery

from harness import Harness
from harness.features.once.queries import OnceFences
from harness.maintenance.prune import DAY, prune
from harness.maintenance.replay import replay
from harness.ops.letters.edit import edit
from harness.ops.periodic.actions import PRUNERS
from harness.store.dead_letters import Destination
from tests.rigs.workers import until

IMPORT_ROWS = int(os.environ.get("IMPORT_ROWS", "200"))


def get_steps(site, job_id):
    return sorted(note.split()[0] for note in site.notes("steps") if note.endswith(job_id))


def replay_letter(site, job_id, **options):
    letter = until(lambda: (found := site.state.letter(job_id)) and found.status == "pending_review" and found, 60)
    store = copy(site.place.store)
    store.job_rows = [store.get(OnceFences)]  # as `Harness` does
    replay(site.place.database, store, "tests", letter.id, "test", site.place.events, **options)


def age_and_prune(site):
    for table, column in (("once_fences", "created_at"), ("processed_jobs", "processed_at")):
        site.state.sql(f"UPDATE core.{table} SET {column} = {column} - interval '30 days'")
    site.state.sql("UPDATE core.dead_letters SET resolved_at = resolved_at - interval '30 days'")
    assert (
        prune(site.place.database, site.place.store, "tests", 7 * DAY, 90 * DAY, site.place.events, PRUNERS)["failed"]
        == 0
    )


def count_fences(site, job_id):
    return len(site.state.sql("SELECT FROM core.once_fences WHERE job_id = :id", id=job_id))


@pytest.mark.slow
def test_import_that_is_sent_twice_and_killed_often_writes_each_row_once(site):
    arguments = {"rows": IMPORT_ROWS, "die_every": random.Random(1).randint(IMPORT_ROWS // 9, IMPORT_ROWS // 7)}
    job_id = site.send("imports", **arguments)
    site.send("imports", job_id, **arguments)
    until(lambda: site.state.settled(job_id), 120 + IMPORT_ROWS / 20)
    assert (site.state.fence(job_id), site.notes(job_id)) == ("done", [str(row) for row in range(IMPORT_ROWS)])


def test_tracked_task_is_replayed_twice_and_after_the_ttl(site):
    job_id = site.send("tracked_steps")
    replay_letter(site, job_id)
    until(lambda: (letter := site.state.letter(job_id)) and letter.replays and letter.status == "pending_review", 60)
    age_and_prune(site)
    site.add_note(job_id, "fixed")
    replay_letter(site, job_id)
    until(lambda: get_steps(site, job_id) == ["first", "second", "sent"], 60)
    until(lambda: not site.state.letter(job_id) and not site.state.sql("SELECT FROM core.tracked_runs"), 60)
    age_and_prune(site)
    assert (get_steps(site, job_id), count_fences(site, job_id)) == (["first", "second", "sent"], 0)


def test_tracked_task_that_is_replayed_under_a_suffix_keeps_the_steps(site):
    job_id = site.send("tracked_steps")
    until(lambda: site.state.letter(job_id), 60)
    site.send("tracked_steps", job_id)
    query = "SELECT job_id FROM core.dead_letters WHERE starts_with(job_id, :id || '~')"
    [(suffixed,)] = until(lambda: site.state.sql(query, id=job_id), 60)
    site.add_note(suffixed, "fixed")
    replay_letter(site, suffixed)
    until(lambda: {"second", "sent"} <= set(get_steps(site, job_id)), 60)
    assert get_steps(site, job_id) == ["first", "second", "sent"]


def test_redirected_replay_keeps_the_steps(site):
    job_id = site.wait(site.send("steps", fail=True))
    replay_letter(site, job_id, to=Destination("other_steps", "tests/other_steps"))
    until(lambda: site.state.fence(job_id) == "done" and "sent" in get_steps(site, job_id), 60)
    assert get_steps(site, job_id) == ["first", "second", "sent"]


def test_edited_replay_keeps_the_steps(site):
    job_id = site.wait(site.send("steps", fail=True))
    letter = site.state.letter(job_id)
    harness = Harness(
        Celery("tests", broker="memory://", set_as_current=False), database_url=site.environment["HARNESS_DATABASE_URL"]
    )

    @harness.job(name="steps", atomic=False, shared=False)
    def steps(fail: bool): ...

    with closing(harness):
        edit(harness, letter.id, {"fail": False}, "test", "fixed")
    site.wait(f"{job_id}~{letter.id}")
    until(lambda: "sent" in get_steps(site, job_id), 60)
    assert get_steps(site, job_id) == ["first", "second", "sent"]


def test_tasks_with_one_id_have_separate_steps(site):
    job_id = uuid4().hex
    site.send("steps", job_id, fail=False)
    site.send("other_steps", job_id, fail=False)
    until(lambda: get_steps(site, job_id) == ["first", "first", "second", "second", "sent", "sent"], 60)


@pytest.mark.parametrize("task", ["starts_thread", "tracked_thread"])
def test_thread_needs_the_id_and_then_shares_the_attempt(site, task):
    job_id = site.send(task)
    until(lambda: len(site.notes(job_id)) == 3, 60)
    assert site.notes(job_id) == ["once() was called outside ", "True", "once('step') was called tw"]


def test_fence_rolls_back_with_an_atomic_job(site):
    assert site.notes(site.wait(site.send("atomic_once"))) == ["2"]


def test_autocommit_mode_is_rejected(site):
    job_id = site.wait(site.send("autocommits"))
    assert "autocommit mode" in site.state.letter(job_id).error_message
    assert count_fences(site, job_id) == 0
