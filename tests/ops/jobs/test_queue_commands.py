"""`pause`, `resume`, `inbox now | postpone | cancel` and `schedule`, with their rows in the audit log."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from celery.schedules import crontab
from click.testing import Result

from harness.core.errors import ReasonMissing, Refused
from harness.ops.jobs import steer
from harness.relay.leasing import Dispatch
from harness.store.audit import Action
from harness.store.fence import FenceState
from harness.store.pauses import What
from tests.ops.cli.conftest import Shell
from tests.rigs.dead_letters import SERVICE, Place


@pytest.fixture
def shell(place: Place) -> Iterator[Shell]:
    made = Shell(place.url)
    yield made
    made.close()


def audited(place: Place) -> list[Any]:
    return [
        tuple(row) for row in place.run("SELECT action, actor, reason, tenant, details FROM core.audit_log ORDER BY id")
    ]


def lease(place: Place) -> list[str]:
    with place.database.begin() as session:
        place.store.pauses.release(session, SERVICE)
    with place.database.begin() as session:
        rows = Dispatch(place.store.inbox).lease(session, SERVICE, limit=10, lease=300, longest=300)
    return [row.job_id for row in rows]


def test_pause_and_resume(place: Place, shell: Shell) -> None:
    assert shell("pause").stdout == "nothing is paused\n"
    assert "--reason is required" in shell("pause", "pay", code=2).stderr
    assert "no job 'pya'" in shell("pause", "pya", "--reason", "x", code=1).stderr
    why = ("--reason", "the bank is down", "--actor", "ann")
    assert shell("pause", "pay", *why).stdout == "job pay is paused by ann: the bank is down\n"
    made = shell.json("pause", "tenant:acme", *why, "--for", "2h")
    assert 7100 < (datetime.fromisoformat(made["until"]) - datetime.now(UTC)).total_seconds() < 7300
    place.wait("a")
    assert lease(place) == []

    inbox = shell("inbox").stdout
    assert inbox.splitlines()[1].startswith("paused")
    assert "job pay is paused by ann: the bank is down" in inbox
    assert "waiting: job pay is paused by ann: the bank is down" in shell("job", "a").stdout
    assert shell.json("inbox")["jobs"][0]["waits_for"] == "job pay is paused by ann: the bank is down"
    assert "tenant acme is paused until" in shell("check", code=None).stdout

    listed = shell("pause").stdout
    assert "acme" in listed
    assert "pay" in listed
    assert shell("resume", "pay", "--actor", "bob").stdout == "job pay resumed\n"
    assert "is not paused" in shell("resume", "pay", code=3).stderr
    assert lease(place) == ["a"]
    assert [row[:4] for row in audited(place)] == [
        ("paused", "ann", "the bank is down", None),
        ("paused", "ann", "the bank is down", "acme"),
        ("resumed", "bob", None, None),
    ]
    assert audited(place)[0][4] == {"job": "pay"}


def test_invalid_pause_is_rejected(place: Place, shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    for wrong, error in (
        ({"reason": " "}, ReasonMissing),
        ({"name": ""}, Refused),
        ({"name": "x" * 501}, Refused),
        ({"rate": 1.0}, Refused),
    ):
        given: dict[str, Any] = {"name": "acme", "reason": "x", "actor": "ann"} | wrong
        with pytest.raises(error):
            steer.pause(shell.harness, What.tenant, given.pop("name"), **given)
    monkeypatch.setattr(steer, "MAX_PAUSES", 1)
    steer.pause(shell.harness, What.key, "a", reason="x", actor="ann")
    steer.pause(shell.harness, What.key, "a", reason="y", actor="ann")
    with pytest.raises(Refused, match="At most 1"):
        steer.pause(shell.harness, What.key, "b", reason="x", actor="ann")


def test_waiting_job_is_postponed_run_now_and_cancelled(place: Place, shell: Shell) -> None:
    place.wait("a")
    place.wait("sent")
    place.run("UPDATE core.inbox SET leased_until = now() + interval '1 hour' WHERE job_id = 'sent'")
    assert shell("inbox", "postpone", "a", "sent", "--for", "1h", "--actor", "ann").stdout == "1 job postponed\n"
    assert lease(place) == []
    assert "Specify --until or --for" in shell("inbox", "postpone", "a", code=2).stderr
    shell("inbox", "postpone", "a", "--until", (datetime.now(UTC) + timedelta(hours=2)).isoformat())
    assert "no matching job" in shell("inbox", "postpone", "sent", "--for", "1h", code=3).stdout
    shell("inbox", "now", "a", "--actor", "bob")
    assert lease(place) == ["a"]
    place.run("UPDATE core.inbox SET leased_until = NULL WHERE job_id = 'a'")
    shell("inbox", "cancel", "a", "--note", "paid by hand", "--actor", "ann")
    assert [row[0] for row in audited(place)] == ["postponed", "postponed", "run_now", "cancelled", "dead_lettered"]


def test_postponed_while_relays_send(place: Place, shell: Shell) -> None:
    """A job is either published or postponed, never both."""
    ids = [f"j{n}" for n in range(60)]
    for job_id in ids:
        place.wait(job_id)
    sent: list[str] = []
    with ThreadPoolExecutor(3) as threads:
        relays = [threads.submit(lambda: [job for _ in range(10) for job in lease(place)]) for _ in range(2)]
        moved = [steer.postpone(shell.harness, [job_id], "ann", until=3600.0) for job_id in reversed(ids)]
        sent = [job for relay in relays for job in relay.result(60)]
    postponed = [job_id for each in moved for job_id in each]
    assert sorted(sent + postponed) == sorted(ids)


def test_schedule_lists_and_runs_entries(place: Place, shell: Shell) -> None:
    app = shell.app
    app.conf.beat_schedule = {
        "nightly": {"task": "pay", "schedule": crontab(hour=3, minute=0), "kwargs": {"account": 7}},
        "often": {"task": "pay", "schedule": 60.0, "kwargs": {"account": 7}},
        "plain": {"task": "somebody.elses", "schedule": timedelta(minutes=5)},
    }
    ran = (datetime.now(UTC) - timedelta(minutes=3)).replace(second=0, microsecond=0)
    place.fence(f"often@{ran.isoformat()}", FenceState.DONE)
    found = {each.name: each for each in steer.schedule(shell.harness)}
    assert found["often"].last == ran
    assert (found["nightly"].last, found["plain"].last) == (None, None)
    assert found["nightly"].next is not None
    assert found["nightly"].next > datetime.now(UTC)
    assert "often" in shell("schedule").stdout

    printed: Result = shell("schedule", "--run", "nightly", "--actor", "ann", "--note", "it was missed")
    [job_id] = lease(place)
    assert printed.stdout == f"nightly runs now: job {job_id}\n"
    assert audited(place)[0][:3] == (Action.run_now, "ann", "it was missed")
    assert "no entry 'x'" in shell("schedule", "--run", "x", code=1).stderr
