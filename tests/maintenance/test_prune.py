"""Retention rules of `prune`. Tests age rows by changing their timestamps."""

import sys
import threading
from datetime import timedelta
from typing import Any

import pytest
from sqlalchemy import event, text

from harness.arguments.digest import ArgumentForms
from harness.core.errors import ConfigError
from harness.db.database import Database
from harness.db.errors import DatabaseUnavailable
from harness.maintenance.prune import prune
from harness.maintenance.replay import discard, replay
from harness.ops.periodic.actions import PRUNERS
from harness.outcomes.outcome import Events, Pruned
from harness.store.fence import FenceState, Key
from tests.rigs.dead_letters import SERVICE, Place, arrival
from tests.rigs.waiting_jobs import add_to_outbox

DAY = 86_400.0


def run(place: Place, **more: Any) -> dict[str, int]:
    return prune(place.database, place.store, SERVICE, 7 * DAY, 90 * DAY, place.events, PRUNERS, **more)


def age(place: Place, **days: float) -> None:
    """Age the fences of these jobs by a number of days."""
    for job_id, number in days.items():
        place.run(
            "UPDATE core.processed_jobs SET processed_at = now() - :age * interval '1 day' WHERE job_id = :id",
            age=number,
            id=job_id,
        )


def fences(place: Place) -> set[str]:
    return {row.job_id for row in place.run("SELECT job_id FROM core.processed_jobs")}


def test_prune_deletes_only_expired_fences(place: Place) -> None:
    for job_id in ("old", "older", "young"):
        place.done(job_id)
    age(place, old=7.001, older=400, young=6.999)
    assert run(place) == {"fences": 2, "dead_letters": 0, "failed": 0}
    assert fences(place) == {"young"}
    assert place.emitted == [Pruned("processed_jobs", 2, SERVICE)]
    assert run(place) == {"fences": 0, "dead_letters": 0, "failed": 0}
    assert len(place.emitted) == 1


def test_fence_with_an_inbox_row_or_an_open_dead_letter_stays(place: Place) -> None:
    place.wait("waits")
    place.done("busy")
    with place.database.begin() as session:
        place.store.inbox.add(session, arrival("busy"))
    place.dead("pending")
    replayed = place.dead("replayed")
    place.run("UPDATE core.dead_letters SET status = 'replayed' WHERE id = :id", id=replayed)
    place.fence("claimed", FenceState.CLAIMED)
    discard(place.database, place.store, SERVICE, place.dead("discarded"), "ann", Events(), "no need")
    age(place, waits=99, busy=99, pending=99, replayed=99, claimed=99, discarded=99)
    assert run(place)["fences"] == 1
    assert fences(place) == {"waits", "busy", "pending", "replayed", "claimed"}


def test_fence_of_a_success_stays_while_its_dead_letter_can_be_replayed(place: Place) -> None:
    letter_id = place.dead("a")
    place.done("a")
    age(place, a=99)
    assert run(place)["fences"] == 0
    assert replay(place.database, place.store, SERVICE, letter_id, "ann", Events()) == "resolved"


def test_prune_skips_locked_fence(place: Place) -> None:
    place.done("held")
    place.done("free")
    age(place, held=99, free=99)
    with place.database.begin() as session:
        place.store.fence.get(session, Key("held", f"{SERVICE}/pay"), lock=True)
        assert run(place)["fences"] == 1
    assert fences(place) == {"held"}


@pytest.mark.slow
def test_job_that_is_replayed_while_prune_runs_keeps_its_fence(place: Place) -> None:
    """Prune sees either the open dead letter or the renewed fence."""
    letters = [place.dead(f"j{n}") for n in range(100)]
    place.run("UPDATE core.processed_jobs SET processed_at = now() - interval '99 days'")
    stop = threading.Event()

    def pruning() -> None:
        database = Database(place.url)
        while not stop.is_set():
            prune(database, place.store, SERVICE, 7 * DAY, 90 * DAY, Events(), PRUNERS)
        database.dispose()

    thread = threading.Thread(target=pruning)
    thread.start()
    for letter_id in letters:
        replay(place.database, place.store, SERVICE, letter_id, "ann", place.events)
    stop.set()
    thread.join()
    assert len(fences(place)) == 100


def test_other_services_are_untouched(place: Place) -> None:
    place.done("a")
    place.done("a", service="billing2")
    place.done("a", service="%")
    place.done("a", service="bill_ng")
    place.run("UPDATE core.processed_jobs SET processed_at = now() - interval '99 days'")
    foreign = place.dead("b", service="billing2")
    discard(place.database, place.store, "billing2", foreign, "ann", Events(), "no need")
    place.run("UPDATE core.dead_letters SET resolved_at = now() - interval '99 days'")
    assert run(place) == {"fences": 1, "dead_letters": 0, "failed": 0}
    assert prune(place.database, place.store, "bill_ng", 7 * DAY, 90 * DAY, place.events, PRUNERS)["fences"] == 1
    assert prune(place.database, place.store, "%", 7 * DAY, 90 * DAY, place.events, PRUNERS)["fences"] == 1
    assert {row.consumer for row in place.run("SELECT consumer FROM core.processed_jobs")} == {"billing2/pay"}


def test_prune_deletes_only_expired_closed_dead_letters(place: Place) -> None:
    numbers = {
        name: place.dead(name, tenant="t" if name == "resolved" else None)
        for name in ("pending", "replayed", "resolved", "discarded", "young")
    }
    place.run("UPDATE core.dead_letters SET created_at = now() - interval '999 days', updated_at = created_at")
    place.run("UPDATE core.dead_letters SET status = 'replayed' WHERE job_id IN ('replayed', 'resolved')")
    place.run("UPDATE core.dead_letters SET resolved_at = now() - interval '90.01 days' WHERE job_id = 'resolved'")
    place.run(
        "UPDATE core.dead_letters SET status = 'discarded', discard_reason = 'x', reviewer = 'ann',"
        " resolved_at = now() - CASE job_id WHEN 'young' THEN interval '89.99 days' ELSE interval '90.01 days' END"
        " WHERE job_id IN ('discarded', 'young')"
    )
    assert run(place) == {"fences": 0, "dead_letters": 2, "failed": 0}
    left = {row.id for row in place.run("SELECT id FROM core.dead_letters")}
    assert left == {numbers["pending"], numbers["replayed"], numbers["young"]}
    assert {event.tenant: event for event in place.emitted} == {  # type: ignore[attr-defined]
        tenant: Pruned("dead_letters", 1, SERVICE, tenant) for tenant in ("t", None)
    }


def test_batches_are_bounded_and_cover_the_whole_table(place: Place) -> None:
    place.run(
        "INSERT INTO core.processed_jobs (job_id, consumer, state, processed_at)"
        " SELECT 'j' || n, 'billing/' || n % 3, 'done', now() - n % 2 * interval '99 days'"
        " FROM generate_series(1, 5000) n"
    )
    steps: list[tuple[str, int]] = []
    counts = prune(
        place.database,
        place.store,
        SERVICE,
        7 * DAY,
        90 * DAY,
        place.events,
        PRUNERS,
        batch=400,
        progress=lambda *step: steps.append(step),
    )
    assert counts["fences"] == 2500
    assert place.one("SELECT count(*) FROM core.processed_jobs") == 2500
    totals = [count for _, count in steps]
    assert len(totals) > 5
    assert max(after - before for before, after in zip([0, *totals], totals, strict=False)) < 1000


def test_prune_reads_only_expired_rows(place: Place) -> None:
    """Recent and permanent fences, other services' fences and those with open dead letters are not read."""
    place.run(
        "INSERT INTO core.processed_jobs (job_id, consumer, state, processed_at, remember)"
        " SELECT 'j' || n, 'billing/pay', 'done', now() - CASE WHEN n % 3 = 0 THEN interval '1 day'"
        " ELSE interval '99 days' END, (ARRAY[0, 'infinity', 8640000]::float[])[n % 3 + 1]"
        " FROM generate_series(1, 30000) n"
    )
    place.run(
        "INSERT INTO core.processed_jobs (job_id, consumer, state, processed_at)"
        " SELECT 'i' || n, CASE WHEN n % 2 = 0 THEN 'billing/pay' ELSE 'shop/pay' END,"
        " CASE WHEN n % 2 = 0 THEN 'dead' ELSE 'done' END, now() - interval '99 days'"
        " FROM generate_series(1, 30000) n"
    )
    for job_id in ("old", "older"):
        place.done(job_id)
    age(place, old=8, older=99)
    statements: list[tuple[str, Any]] = []

    def note(connection: object, cursor: object, statement: str, values: Any, *_: object) -> None:
        statements.append((statement, values))

    event.listen(place.database.engine, "before_cursor_execute", note)
    assert run(place, batch=2)["fences"] == 2
    event.remove(place.database.engine, "before_cursor_execute", note)
    for old in (8, 99):  # before and after ANALYZE
        place.done(f"again {old}")
        age(place, **{f"again {old}": old})
        read = 0
        with place.database.engine.connect() as connection:
            for statement, values in statements:
                if "processed_jobs" in statement:
                    [[plan]] = connection.exec_driver_sql(f"EXPLAIN (ANALYZE, FORMAT JSON) {statement}", values)
                    read += rows_read(plan[0]["Plan"])
            connection.rollback()
        assert 0 < read < 30, "of 60,000"
        place.run("ANALYZE core.processed_jobs")


def rows_read(plan: dict[str, Any]) -> int:
    """Count the fences that a statement read, including those it filtered out."""
    read = 0
    if plan.get("Relation Name") == "processed_jobs" and "Scan" in plan["Node Type"]:
        read = (plan["Actual Rows"] + plan.get("Rows Removed by Filter", 0)) * plan["Actual Loops"]
    return int(read) + sum(rows_read(part) for part in plan.get("Plans", ()))


def test_retained_fences_do_not_block_pruning(place: Place) -> None:
    """This holds for any number of fences with the same timestamp."""
    for number in range(9):
        place.wait(f"waits-{number}")
    place.run("UPDATE core.processed_jobs SET processed_at = now() - interval '99 days'")
    for job_id, days in {"before": 100, "same": 99, "behind": 98}.items():
        place.done(job_id)
        age(place, **{job_id: days})
    place.run("UPDATE core.processed_jobs f SET processed_at = w.processed_at FROM core.processed_jobs w"
              " WHERE f.job_id = 'same' AND w.job_id = 'waits-0'")  # fmt: skip
    assert run(place, batch=2)["fences"] == 3
    assert fences(place) == {f"waits-{number}" for number in range(9)}


def test_closing_dead_letter_makes_fence_prunable(place: Place) -> None:
    """This includes releases that predate the column."""
    place.dead("closed")
    place.dead("open")
    age(place, closed=99, open=99)
    assert run(place)["fences"] == 0
    place.run("UPDATE core.dead_letters SET status = 'replayed', resolved_at = now() WHERE job_id = 'closed'")
    assert run(place)["fences"] == 1
    assert fences(place) == {"open"}
    place.run("DELETE FROM core.dead_letters WHERE job_id = 'open'")
    assert run(place)["fences"] == 1


def test_retention_is_stored_per_fence(place: Place) -> None:
    kept = {"month": 30 * DAY, "two days": 2 * DAY, "usual": 0.0, "for ever": float("inf")}
    for job_id, remember in kept.items():
        with place.database.begin() as session:
            key = Key(job_id, f"{SERVICE}/pay")
            assert place.store.fence.take(session, key, FenceState.DONE, relayed=False, remember=remember)
    for days, left in ((1, set(kept)), (3, kept.keys() - {"two days"}), (8, {"month", "for ever"}), (40, {"for ever"})):
        age(place, **dict.fromkeys(kept, days))
        run(place)
        assert fences(place) == left, f"after {days} days"


def test_legacy_fences_get_current_retention(place: Place) -> None:
    place.done("old")
    place.done("other", task="ship")
    age(place, old=8, other=8)
    run(place, remember={f"{SERVICE}/pay": float("inf")})
    assert fences(place) == {"old"}
    run(place)
    assert fences(place) == {"old"}, "also where the next one to prune does not know the job"


def test_discard_restarts_retention(place: Place) -> None:
    """This holds even if the fence's writer did not have the job registered."""
    store = place.store.with_forms(ArgumentForms(), {"pay": 30 * DAY, "mail": 0.0}.__getitem__)
    for task in ("pay", "mail"):
        letter = place.dead(task, task=task)
        age(place, **{task: 99})
        discard(place.database, store, SERVICE, letter, "ann", Events(), "paid by hand")
    for days, left in ((6, {"pay", "mail"}), (8, {"pay"}), (29, {"pay"}), (31, set())):
        age(place, pay=days, mail=days)
        run(place)
        assert fences(place) == left, f"after {days} days"


def test_retained_fence_cannot_be_deleted(place: Place) -> None:
    """An older release does not know the column."""
    for job_id in ("kept", "usual"):
        place.done(job_id)
    age(place, kept=99, usual=99)
    place.run("UPDATE core.processed_jobs SET remember = 'infinity' WHERE job_id = 'kept'")
    place.run("DELETE FROM core.processed_jobs WHERE processed_at < now() - interval '7 days'")
    assert fences(place) == {"kept"}
    place.run("UPDATE core.processed_jobs SET remember = 0")
    place.run("DELETE FROM core.processed_jobs")
    assert fences(place) == set()


def reject_deletes(place: Place, table: str, condition: str) -> None:
    place.run(
        "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS"
        " $$ BEGIN RAISE 'this one is kept'; END $$;"
        f" CREATE TRIGGER refuse BEFORE DELETE ON core.{table} FOR EACH ROW WHEN ({condition})"
        " EXECUTE FUNCTION refuse()"
    )


def test_one_consumers_failure_does_not_stop_the_others(place: Place, caplog: pytest.LogCaptureFixture) -> None:
    for task in ("a", "bad", "z"):
        for n in range(3):
            place.done(f"j{n}", task=task)
    place.run("UPDATE core.processed_jobs SET processed_at = now() - interval '99 days'")
    reject_deletes(place, "processed_jobs", "OLD.consumer = 'billing/bad'")
    assert run(place) == {"fences": 6, "dead_letters": 0, "failed": 1}
    assert {row.consumer for row in place.run("SELECT consumer FROM core.processed_jobs")} == {"billing/bad"}
    assert "the fences of billing/bad" in caplog.text
    assert "this one is kept" in caplog.text


def test_one_tenants_failure_does_not_stop_the_others(place: Place, caplog: pytest.LogCaptureFixture) -> None:
    for tenant in ("a", "bad", None, "z"):
        discard(
            place.database, place.store, SERVICE, place.dead(f"of {tenant}", tenant=tenant), "ann", Events(), "no need"
        )
    place.run("UPDATE core.dead_letters SET resolved_at = now() - interval '99 days'")
    reject_deletes(place, "dead_letters", "OLD.tenant = 'bad'")
    assert run(place) == {"fences": 0, "dead_letters": 3, "failed": 1}
    assert [row.tenant for row in place.run("SELECT tenant FROM core.dead_letters")] == ["bad"]
    assert "tenant 'bad'" in caplog.text


def test_pruning_one_tenant_does_not_read_the_dead_letters_of_others(place: Place) -> None:
    discard(place.database, place.store, SERVICE, place.dead("model"), "ann", Events(), "no need")
    names = [column.name for column in place.store.dead_letters.table.c if column.name != "id"]
    changes = {"job_id": "n", "tenant": "n", "resolved_at": "now() - interval '99 days'"}
    values = ", ".join(changes.get(name, name) for name in names)
    copy = f"SELECT {values} FROM core.dead_letters, generate_series(1, 2000) n"
    place.run(f"INSERT INTO core.dead_letters ({', '.join(names)}) {copy}; ANALYZE core.dead_letters")
    read = text("SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables WHERE relname = 'dead_letters'")
    with place.database.begin() as session:
        before = session.scalar(read)
        assert len(place.store.dead_letters.prune(session, SERVICE, "7", timedelta(days=90), 1000)) == 1
        assert session.scalar(read) - before < 20


@pytest.mark.parametrize("task_id", ["plain", 'žluť "1"'])
def test_once_fences_stay_while_their_task_waits_in_the_outbox(place: Place, task_id: str) -> None:
    for job_id in (task_id, "ended"):
        place.run(
            "INSERT INTO core.once_fences (service, job_id, consumer, name, run, created_at)"
            " VALUES (:service, :job_id, :service || '/mail.send', 'step', 1, now() - interval '30 days')",
            service=SERVICE,
            job_id=job_id,
        )
    add_to_outbox(place, task_id)
    run(place)
    assert place.run("SELECT job_id FROM core.once_fences") == [(task_id,)]
    place.run("DELETE FROM core.inbox")  # it is on its way to a worker
    run(place)
    assert place.run("SELECT job_id FROM core.once_fences") == [(task_id,)]


def test_dead_letters_are_deleted_in_batches_until_none_is_left(place: Place, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys.modules["harness.maintenance.prune"], "BATCH", 2)
    for n in range(5):
        discard(place.database, place.store, SERVICE, place.dead(f"j{n}"), "ann", Events(), "no need")
    place.run("UPDATE core.dead_letters SET resolved_at = now() - interval '99 days'")
    assert run(place)["dead_letters"] == 5


def test_concurrent_prunes_delete_each_row_once(place: Place) -> None:
    place.run(
        "INSERT INTO core.processed_jobs (job_id, consumer, state, processed_at)"
        " SELECT 'j' || n, 'billing/pay', 'done', now() - interval '99 days' FROM generate_series(1, 20000) n"
    )
    counts: list[dict[str, int]] = []

    def pruning() -> None:
        database = Database(place.url)
        counts.append(prune(database, place.store, SERVICE, 7 * DAY, 90 * DAY, Events(), PRUNERS, batch=1000))
        database.dispose()

    threads = [threading.Thread(target=pruning) for _ in range(2)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert sum(count["fences"] for count in counts) == 20_000
    assert sum(count["failed"] for count in counts) == 0


@pytest.mark.parametrize(
    ("processed_ttl", "dead_letters_ttl"),
    [(DAY - 1, DAY), (0, DAY), (-1, DAY), (float("nan"), DAY), (7 * DAY, DAY - 1)],
)
def test_short_ttls_are_rejected(place: Place, processed_ttl: float, dead_letters_ttl: float) -> None:
    place.done("a")
    age(place, a=99)
    with pytest.raises(ConfigError, match="at least a day"):
        prune(place.database, place.store, SERVICE, processed_ttl, dead_letters_ttl, place.events, PRUNERS)
    assert fences(place) == {"a"}


def test_outage_raises_database_unavailable(place: Place) -> None:
    nowhere = Database("postgresql://postgres@127.0.0.1:1/none")
    with pytest.raises(DatabaseUnavailable):
        prune(nowhere, place.store, SERVICE, 7 * DAY, 90 * DAY, place.events, PRUNERS)
