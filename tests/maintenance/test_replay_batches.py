"""A replay in batches has the same results as one that gives each dead letter its own transaction."""

import pytest
from sqlalchemy import text

from harness.core import failpoints
from harness.maintenance import batches, replay
from harness.outcomes.outcome import Discarded, Replayed
from harness.store.dead_letters import Destination
from tests.rigs.dead_letters import SERVICE, message

JOBS = "abcdefg"


@pytest.fixture
def ids(place, monkeypatch):
    """Two full batches, and one more dead letter."""
    for module in (replay, batches):
        monkeypatch.setattr(module, "BATCH_SIZE", 3)
    return [place.dead(job, message=message("same"), tenant="acme", priority=3, digest=b"d" * 16) for job in JOBS]


def run(place, ids, **options):
    results = {}
    where = (place.database, place.store, SERVICE, ids, "ann", place.events)
    replay.replay_many(*where, results.__setitem__, "fixed", in_batches=True, **options)
    assert list(results) == ids
    return [type(result).__name__ if isinstance(result, Exception) else result for result in results.values()]


def list_waiting(place):
    return place.one("SELECT string_agg(job_id, '' ORDER BY available_at, id) FROM core.inbox")


def test_batch_writes_the_same_rows_as_a_single_replay(place, ids):
    assert run(place, ids) == ["replayed"] * 7
    assert place.one("SELECT count(DISTINCT xmin::text) FROM core.inbox") == 3
    assert list_waiting(place) == JOBS
    assert place.emitted == [Replayed(letter_id, "ann", SERVICE) for letter_id in ids]
    for table in ("inbox", "processed_jobs", "dead_letters", "audit_log"):
        rows = place.run(f"SELECT to_jsonb(t) #- '{{lineage,0,at}}' FROM core.{table} t WHERE job_id IS NOT NULL")
        own = ("id", "xid", "job_id", "letter_id", "generation", "at")
        shared = [{k: v is None if k in own or k.endswith("_at") else v for k, v in row.items()} for (row,) in rows]
        assert shared == [shared[0]] * 7


@pytest.mark.parametrize(
    ("change", "result"),
    [
        ("UPDATE core.processed_jobs SET state = 'done' WHERE job_id = 'b'", "resolved"),
        ("UPDATE core.dead_letters SET reason = 'swallowed' WHERE job_id = 'b'", "NotConfirmed"),
        ("UPDATE core.dead_letters SET deliveries = 0, body = '' WHERE job_id = 'b'", "NoMessage"),
        ("UPDATE core.dead_letters SET service = 'other' WHERE job_id = 'b'", "NoSuchDeadLetter"),
        ("ALTER TABLE core.inbox ADD CHECK (job_id <> 'b')", "IntegrityError"),
    ],
)
def test_exceptional_dead_letter_gets_its_own_result(place, ids, change, result):
    place.run(change)
    assert run(place, ids) == ["replayed", result, *["replayed"] * 5]
    assert list_waiting(place) == "acdefg"


def test_locked_fence_holds_up_only_its_own_job(place, ids, monkeypatch):
    monkeypatch.setattr(replay, "WAIT_MS_OF_MANY", 200)
    with place.database.engine.begin() as other:
        other.execute(text("SELECT FROM core.processed_jobs WHERE job_id = 'b' FOR UPDATE"))
        assert run(place, ids) == ["replayed", "JobBusy", *["replayed"] * 5]


def test_second_replay_is_refused(place, ids):
    run(place, ids)
    assert run(place, ids) == ["AlreadyReplayed"] * 7


def test_given_order_is_kept(place, ids):
    run(place, ids[::-1])
    assert list_waiting(place) == JOBS[::-1]


def test_redirection_applies_to_every_job(place, ids):
    run(place, ids, to=Destination(queue="slow"))
    assert place.one("SELECT count(*) FROM core.inbox WHERE queue = 'slow'") == 7


def test_each_job_passes_its_fail_points(place, ids, monkeypatch):
    passed = []
    monkeypatch.setattr(failpoints, "watcher", lambda *point: passed.append(point))
    run(place, ids)
    for name in ("replay_held", "replay_written"):
        assert [job for point, job in passed if point == name] == list(JOBS)


def test_lost_reply_to_the_commit_replays_no_job_twice(place, ids, monkeypatch):
    def lose_reply(point, job_id):
        if point == "replay committed":
            monkeypatch.setattr(failpoints, "watcher", None)
            place.dead("b", message=message("same"), digest=b"d" * 16)  # it has already failed again
            raise ConnectionError

    monkeypatch.setattr(failpoints, "watcher", lose_reply)
    assert run(place, ids)[:3] == ["AlreadyReplayed", "DeadLetterChanged", "AlreadyReplayed"]
    assert place.one("SELECT max(replays) FROM core.dead_letters") == 1


def test_batch_writes_the_same_rows_as_a_single_discard(place, ids):
    where = (place.database, place.store, SERVICE, ids, "ann", place.events, "spam")
    assert replay.discard_many(*where, in_batches=True, dry_run=True)["discarded"] == 7
    assert place.one("SELECT count(*) FROM core.audit_log") == 0
    assert replay.discard_many(*where, in_batches=True)["discarded"] == 7
    assert place.one("SELECT count(DISTINCT xmin::text) FROM core.dead_letters") == 3
    assert place.emitted == [Discarded(letter_id, "ann", SERVICE) for letter_id in ids]
    for table in ("processed_jobs", "dead_letters", "audit_log"):
        rows = place.run(f"SELECT to_jsonb(t) FROM core.{table} t WHERE job_id IS NOT NULL")
        own = ("id", "xid", "job_id", "letter_id", "at")
        shared = [{k: v is None if k in own or k.endswith("_at") else v for k, v in row.items()} for (row,) in rows]
        assert shared == [shared[0]] * 7
