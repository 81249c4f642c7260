"""Every kind of wait, run and ending, as `status()`, the CLI, the HTTP API, the console, metrics and alerts report it.

Each case stores the job "j" two days ago, so that anything that would raise an alarm about it does.
"""

import re
from collections.abc import Callable
from typing import NamedTuple

import pytest
from sqlalchemy import text
from sqlalchemy.orm import Session

from harness.failures.failure import Reason
from harness.features.status.queries import STATUS_COLUMNS
from harness.ops.access.identity import Permission
from harness.ops.alerts.alerter import evaluate
from harness.ops.metrics.collector import ServiceMetrics
from harness.outcomes.state import STATES, Blocker, Wait
from harness.schema.relay_error import HELD_BY_TRANSACTION
from harness.schema.tables import tables_of
from harness.store.state import Classifier
from harness.store.waiting import JobFilter
from tests.ops.cli.conftest import Shell
from tests.ops.console.scenes import API, Scene, read_page
from tests.rigs.dead_letters import SERVICE

pytestmark = pytest.mark.slow
#: The alerts that a job's state can open. `overview` is the console's "due but not published".
ALARMS = {"inbox", "stuck", "retrying", "overview"}


class Case(NamedTuple):
    """A state, and what each surface says about it."""

    arrange: Callable[[Scene], Scene]
    #: `status()`: the state, and what it waits for.
    status: str
    #: The state in `harness job --json` and the HTTP API, and words of the command's first line.
    job: tuple[str, str]
    #: Words of the console's page.
    page: str
    #: The row's `kind`, its tab or count, and the start of its "due" column in `harness inbox`.
    listed: tuple[str, str, str] | None = None
    metric: str | None = None
    alarms: str = ""
    blocker: Blocker | None = None


SHIP, SECOND = {"task": "ship"}, {"ordering_key": "k", "sequence": 2}
PAUSE = Blocker("pause", "job pay is paused by ann: bank down")
THROTTLE = Blocker("pause", "job pay is slowed to 0.001 a second by ann: bank down")
RUNNING = ("worker", "running", "running")
# fmt: off
CASES = {
    "scheduled": Case(
        lambda s: s.add(due="1 hour"), "waiting schedule", ("waiting", "attempt 1 is due in"),
        "Waiting for its first attempt, in", ("time", "scheduled", "in "), "waiting"),
    "sent before a commit": Case(
        lambda s: s.add(due="1 hour").sql("UPDATE core.inbox SET sender = '1/xid/5/1', sender_until = available_at"),
        "waiting sender", ("waiting", "waiting for the transaction that sent it"), "Waiting for its sender",
        ("sender", "held", "waiting for its sender"), "waiting"),
    "retry": Case(
        lambda s: s.add(due="1 hour", failure="transient"), "waiting retry", ("waiting", "attempt 2 is due in"),
        "Waiting for its next attempt, in", ("attempt", "retrying", "in "), "waiting", "inbox retrying"),
    "not ready": Case(
        lambda s: s.add(due="1 hour", failure="not_ready"), "waiting retry", ("waiting", "not ready yet"),
        "Not ready, next check in", ("ready", "retrying", "not ready"), "waiting"),
    "no relay": Case(
        lambda s: s.add(), "waiting worker", ("waiting", "is due now"),
        "first attempt, due now", ("relay", "queued", "now"), "overdue", "inbox overview"),
    "at max_in_flight": Case(
        lambda s: s.add("other", task="capped").relay().add(task="capped"), "waiting worker", ("waiting", "is due now"),
        "first attempt, due now", ("relay", "queued", "now"), "due", "inbox"),
    "its turn has come": Case(
        lambda s: s.add(**SECOND), "waiting worker", ("waiting", "is due now"),
        "first attempt, due now", ("relay", "queued", "now"), "due", "inbox"),
    "published": Case(
        lambda s: s.add().relay(), "waiting worker", ("sent", "queued in the broker"),
        "Queued or running", ("worker", "queued", "sent, again"), "leased", "inbox"),
    "refused by the broker": Case(
        lambda s: s.add().relay("no queue"), "waiting broker", ("waiting", "cannot be published"),
        "Cannot be published", ("broker", "stuck", "stuck, again"), "overdue", "inbox stuck"),
    "paused": Case(
        lambda s: s.add().pause(), "waiting pause", ("waiting", "is paused by ann"),
        "Job pay is paused by ann", ("pause", "held", "paused"), "waiting", "", PAUSE),
    "throttled": Case(
        lambda s: s.add().pause(rate=0.001), "waiting pause", ("waiting", "slowed to"), "Paused",
        ("pause", "held", "paused"), "waiting", "", THROTTLE),
    "just resumed": Case(
        lambda s: s.add().pause().resume(), "waiting worker", ("waiting", "is due now"),
        "first attempt, due now", ("relay", "queued", "now"), "due", "inbox"),
    "behind a job": Case(
        lambda s: s.add("next-invoice-17", due="1 hour", ordering_key="k", sequence=1, **SHIP).add(**SECOND).relay(),
        "waiting ordering_key", ("waiting", "behind next-invoice-17"), "It is behind next-invoice-17.",
        ("turn", "held", "waiting for its turn"), "waiting", "inbox", Blocker("job", "next-invoice-17")),
    "next in its key": Case(
        lambda s: s.add("old", due="1 hour", ordering_key="k", sequence=1).add(**SECOND).relay()
        .sql("DELETE FROM core.inbox WHERE job_id = 'old'"),
        "waiting ordering_key", ("waiting", "its turn is next"), "Its turn is next.",
        ("turn", "held", "waiting for its turn"), "waiting", "inbox"),
    "behind a dead letter": Case(
        lambda s: s.block().add(**SECOND).relay(), "waiting ordering_key", ("waiting", "blocked by dead letter 1"),
        "It is blocked by dead letter 1.", ("turn", "held", "waiting for its turn"), "waiting", "inbox",
        Blocker("dead_letter", "1")),
    "behind a transaction": Case(
        lambda s: s.add(**SECOND).relay(HELD_BY_TRANSACTION), "waiting ordering_key", ("waiting", "still open"),
        "It is held by a transaction", ("turn", "held", "waiting for its turn"), "waiting", "inbox",
        Blocker("transaction")),
    "lock of an atomic job": Case(
        lambda s: s.add().park("lock:a"), "waiting lock:a", ("waiting", "waiting for lock:a"),
        "It is waiting for lock:a.", ("lease", "held", "held"), "waiting", "inbox"),
    "slot": Case(
        lambda s: s.add().hold("limit:b", "other").park("limit:b"), "waiting limit:b", ("waiting", "for limit:b"),
        "It is waiting for limit:b.", ("lease", "held", "held"), "waiting", "inbox", Blocker("job", "other")),
    "slot of its own killed run": Case(
        lambda s: s.add().hold("limit:b").report().park("limit:b"), "waiting limit:b", ("waiting", "for limit:b"),
        "It is waiting for limit:b.", ("lease", "held", "held"), "waiting", "inbox", Blocker("job", "j")),
    "rate": Case(
        lambda s: s.add().park("rate:c"), "waiting rate:c", ("waiting", "waiting for rate:c"),
        "It is waiting for rate:c.", ("lease", "held", "held"), "waiting", "inbox"),
    "unique key": Case(
        lambda s: s.add().hold("unique:d", "other").park("unique:d"), "waiting unique:d", ("waiting", "for unique:d"),
        "It is waiting for unique:d.", ("lease", "held", "held"), "waiting", "inbox", Blocker("job", "other")),
    "running, reported": Case(
        lambda s: s.add().relay().report(), "running", ("sent", "running on w1"),
        "It is running on w1", RUNNING, "leased", "inbox"),
    "running in a slot": Case(
        lambda s: s.add().relay().hold("limit:b"), "running", ("sent", "running on w1"),
        "It is running on w1", RUNNING, "leased", "inbox"),
    "running with status": Case(
        lambda s: s.add().relay().start().hold(), "running", ("sent", "running on w1"),
        "It is running on w1", RUNNING, "leased", "inbox"),
    "running outside a transaction": Case(
        lambda s: s.add().claim().hold(), "running", ("claimed", ": running"),
        "It is running on w1", ("worker", "running", "claimed, until"), "leased"),
    "running an external call": Case(
        lambda s: s.add().claim(), "running", ("claimed", ": running an external call"),
        "A worker has claimed it", ("worker", "running", "claimed, until"), "leased"),
    "lease expired": Case(
        lambda s: s.add().relay().start().hold(lease=-1), "waiting worker", ("sent", "queued in the broker"),
        "Queued or running", ("worker", "queued", "sent, again"), "leased", "inbox"),
    "claim expired": Case(
        lambda s: s.add().claim(-1), "waiting worker", ("claimed", "its claim has expired"),
        "Claim expired", ("relay", "queued", "claimed, until"), "due"),
    "cancelled, and its worker is gone": Case(
        lambda s: s.add().relay().start().stop(), "cancelled", ("cancelled", ": cancelled"),
        "Nothing after its last checkpoint", ("worker", "queued", "sent, again"), "leased", "inbox"),
    "done": Case(lambda s: s.done(), "done", ("done", ": done"), "Completed"),
    "failed": Case(lambda s: s.dead(), "failed", ("dead", "dead letter 1, exhausted"), "Dead-lettered"),
    "cancelled": Case(lambda s: s.dead(reason=Reason.revoked), "cancelled", ("dead", "revoked"), "Dead-lettered"),
    "skipped": Case(lambda s: s.merge(skipped=True), "cancelled", ("cancelled", "skipped: new was"), "Skipped"),
    "merged, waiting": Case(
        lambda s: s.merge().add("new", due="1 hour"), "waiting schedule", ("waiting", "into new (waiting)"),
        "for it, and is waiting"),
    "merged, running": Case(
        lambda s: s.merge().add("new", due="0 s").relay().hold("unique:d", "new"), "running",
        ("running", "into new (running)"), "for it, and is running"),
    "merged, done": Case(lambda s: s.merge().done("new"), "done", ("done", "into new (done)"), "has succeeded"),
    "merged, failed": Case(lambda s: s.merge().dead("new"), "failed", ("failed", "into new (failed)"), "has failed"),
    "merged, cancelled": Case(
        lambda s: s.merge().dead("new", reason=Reason.revoked), "cancelled", ("cancelled", "into new (cancelled)"),
        "and was cancelled"),
}
# fmt: on


@pytest.fixture
def console(start):
    console = start(alert_retrying=1)

    @console.harness.job(name="capped", shared=False, max_in_flight=1)
    def capped(session: Session, account: int) -> None: ...

    return console


@pytest.fixture
def shell(place, monkeypatch):
    monkeypatch.setattr("harness.ops.cli.jobs.job._find_workers", lambda app, job_id: {})  # no worker would answer
    shell = Shell(place.url)
    yield shell
    shell.close()


def test_every_wait_has_a_case():
    assert {case.listed[0] for case in CASES.values() if case.listed} == set(Wait)


@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
def test_every_surface_reports_the_same_state(case, place, console, shell):
    harness, client = console.harness, console.client(*Permission)
    case.arrange(Scene(place, harness))

    status = harness.status("j")
    assert f"{status.state} {status.waiting_for or ''}".strip() == case.status
    [printed], [served] = shell.json("job", "j"), client.get(f"{API}/jobs/j").json()
    assert (printed["state"], served["state"]) == (case.job[0], case.job[0])
    assert case.job[1] in shell("job", "j").stdout.splitlines()[0]
    assert case.page in read_page(client, "/jobs?id=j")

    evaluate(harness)
    alarms = {subject.partition(":")[0] for [subject] in place.run("SELECT subject FROM core.alerts")}
    alarms |= {"overview"} if "due but not published" in read_page(client, "/") else set()
    assert alarms & ALARMS == set(case.alarms.split())
    if case.listed is None:
        return

    kind, group, due = case.listed
    [row] = console.reader(*Permission).jobs.find(JobFilter(job_ids=("j",)))
    assert (row["current"].wait, row["current"].blocker, row["running"]) == (kind, case.blocker, group == "running")
    assert printed["waiting"]["kind"] == served["waits"]["kind"] == kind
    lists = {state: [job["job_id"] for job in client.get(f"{API}/inbox?state={state}").json()] for state in STATES}
    assert [state for state, ids in lists.items() if "j" in ids] == [state for state in STATES if state == group]
    counts, tabs = {state: len(ids) for state, ids in lists.items()}, read_page(client, "/jobs")
    assert shell.json("status")["waiting"] == counts
    assert " ".join(f"{state.capitalize()} {count}" for state, count in counts.items()) in tabs
    assert re.search(rf"^{due}.*\s+j, ", shell("inbox", "--task", row["task"]).stdout, re.MULTILINE)

    [inbox] = [family for family in ServiceMetrics(harness).collect() if family.name == "harness_inbox_jobs"]
    states = {
        each.labels["state"] for each in inbox.samples if each.value and each.labels["consumer"] == row["consumer"]
    }
    assert states - ({"leased"} if row["task"] == "capped" else set()) == {case.metric}


def test_wait_of_under_a_second_is_listed_under_its_own_kind(place, console):
    Scene(place, console.harness).add(failure="transient")
    with place.database.begin() as session:
        # One query string has one `statement_timestamp()`, so the clock cannot overtake this row.
        arms = place.store.waiting._arms(session, JobFilter(tuple(Wait)), False)
        due = "available_at = statement_timestamp() + interval '0.5 s', created_at = statement_timestamp()"
        values = {"service": SERVICE, "outbox": "", "limit": 10, "kinds": [*map(str, Wait)]}
        rows = session.execute(text(f"UPDATE core.inbox SET {due}; SELECT kind FROM ({arms}) job"), values)
        assert rows.scalars().all() == ["attempt"]


def test_state_hides_keys_and_other_tenants_jobs(place, console):
    scene = Scene(place, console.harness).add(tenant="acme").hold("limit:secret", "unowned").park("limit:secret")
    scene.add("secret-1", due="1 hour", ordering_key="k", sequence=1, tenant="acme")
    scene.add("second", tenant="acme", **SECOND).relay()
    [own] = console.reader(Permission.view, Permission.view_payload, tenants={"acme"}).jobs.find(
        JobFilter((Wait.lease,))
    )
    assert (own["current"].lease, own["current"].blocker) == ("limit:secret", None)
    assert "secret" not in repr(console.reader(Permission.view).jobs.find(JobFilter(STATES["held"])))
    assert "It is behind another job" in read_page(console.client(Permission.view), "/jobs?id=second")


def test_state_is_known_without_the_tables_that_a_role_cannot_read(place):
    Scene(place, None).add().relay().start().hold().report()
    tables = tables_of("core")
    unreadable = frozenset((tables.holders, tables.job_progress, tables.job_outcomes, tables.workers))
    read = Classifier(tables, unreadable).read(SERVICE, ["j"], STATUS_COLUMNS)
    assert not any(table.fullname in read.sql.text for table in unreadable)
    [row] = place.run(read.sql.text, **read.values)
    assert (row.state, row.wait) == ("waiting", "worker")
