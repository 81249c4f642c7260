"""`status`, `cancel`, the filters of `inbox`, and paced replays."""

from types import SimpleNamespace

import pytest

from harness.ops.cli.letters import paced_replay
from harness.store.monitoring.activity import Activity
from harness.worker.reporting.queues import QueueStats
from tests.rigs.dead_letters import SERVICE
from tests.rigs.waiting_jobs import add, add_to_outbox


def test_inbox_filters_and_explains_each_wait(place, shell):
    add(place, "retry", failure="transient", tenant="acme")
    add(place, "early", failure="not_ready")
    add(place, "later", task="ship")
    add_to_outbox(place, "mail-1")
    for options, expected in {
        "--state retrying": ["retry", "early"],
        "--state retrying --tenant acme": ["retry"],
        "--waits-for ready": ["early"],
        "--task ship --queue payments": ["later"],
        "--state stuck": ["mail-1"],
    }.items():
        assert [row["job_id"] for row in shell.json("inbox", *options.split())["jobs"]] == expected
    assert shell.json("inbox", "--limit", 1)["total"] == 4
    printed = shell("inbox").stdout
    assert ("not ready, again in" in printed, "in the outbox; relay error: NoRoute" in printed) == (True, True)
    assert "cannot be published" in shell("job", "mail-1").stdout
    assert "does not apply to `now`" in shell("inbox", "--tenant", "acme", "now", "--task", "pay", code=2).stderr
    assert shell.json("status")["waiting"] == {"queued": 0, "retrying": 2, "scheduled": 1, "held": 0, "stuck": 1}
    assert "no worker is reporting" in shell("status").stdout


def test_status_shows_queues_workers_and_running_jobs(place, shell, monkeypatch):
    queues = [QueueStats("mail", 3), QueueStats("payments", 12, 4.0)]
    monkeypatch.setattr("harness.ops.jobs.system.measure_queues", lambda *_: queues)
    job = {"task": "pay", "job_id": "order-7", "tenant": None, "started": 1_700_000_000}
    report = {"run": "r", "name": "billing-1", "completed": 0, "retried": 0, "busy": 1, "concurrency": 4}
    activity = Activity("core")
    with place.database.begin() as session:
        activity.report(session, SERVICE, report | {"running": [job], "queues": {"payments": None}})
    place.run(f"UPDATE {activity.workers} SET seen_at = now() + interval '1 day'")  # the report must not expire

    *tables, totals = shell("status").stdout.split("\n\n")
    queue_rows, worker_rows, running_rows = ([row.split() for row in table.splitlines()[1:]] for table in tables)
    assert queue_rows == [["mail", "3", "-", "0", "no", "worker"], ["payments", "12", "4", "s", "1", "-"]]
    assert worker_rows == [["billing-1", "1/4", "payments"]]
    assert [row[:3] for row in running_rows] == [["order-7", "pay", "billing-1"]]
    assert totals.startswith("1 running;")

    status = shell.json("status")
    assert [(each["name"], each["depth"]) for each in status["queues"]] == [("mail", 3), ("payments", 12)]
    assert [(each["name"], each["busy"], each["queues"]) for each in status["workers"]] == [
        ("billing-1", 1, ["payments"])
    ]
    assert [(each["job_id"], each["worker"]) for each in status["running"]] == [("order-7", "billing-1")]


def test_cancel_reports_its_result(place, shell):
    place.wait("waiting")
    place.done("finished")
    assert shell.json("cancel", "waiting", "--note", "x")["result"] == "cancelled"
    assert shell.json("cancel", "finished", "--note", "x", code=4)["result"] == "too_late"
    for flags in ([], ["--terminate"]):
        shell("cancel", "nobody", "--note", "x", *flags, code=3)


def test_replay_of_several_is_listed_as_a_bulk_operation(place, shell):
    ids = [place.dead(job_id) for job_id in "ab"]
    shell("dead-letters", "replay", *ids, "--note", "the ledger is back")
    assert place.run("SELECT reason, total, state FROM core.bulk_acts") == [("the ledger is back", 2, "done")]


@pytest.mark.parametrize("interrupted", [False, True])
def test_paced_replay_stops_and_leaves_the_rest_open(place, shell, monkeypatch, interrupted):
    for number in range(5):
        place.dead(f"j{number}")

    def between_steps(seconds):
        if interrupted:
            raise KeyboardInterrupt
        place.run("DELETE FROM core.inbox")
        place.dead("j0")

    monkeypatch.setattr(paced_replay, "time", SimpleNamespace(sleep=between_steps))
    options = ("--task", "pay", "--yes", "--rate", 0.001, "--stop-after", 1)
    operation = shell.json("dead-letters", "replay", *options, code=4)["bulk"]
    assert (operation["state"], operation["waiting"]) == ("cancelled" if interrupted else "stopped", 4)


@pytest.mark.parametrize("is_terminal", [True, False])
@pytest.mark.parametrize(
    ("options", "code", "line"),
    [
        ((), 0, f"\r[{'#' * 10:<30}] 1/3"),
        (("--rate", 0.001), 4, f"\r[{'#' * 10:<30}] 1/3 0 succeeded, 0 failed again, 1 with no outcome yet"),
    ],
    ids=["at once", "paced"],
)
def test_bulk_replay_shows_progress_only_on_a_terminal(place, shell, monkeypatch, is_terminal, options, code, line):
    def interrupt(seconds):
        raise KeyboardInterrupt

    monkeypatch.setattr(paced_replay, "time", SimpleNamespace(sleep=interrupt))
    monkeypatch.setattr(paced_replay, "sys", SimpleNamespace(stderr=SimpleNamespace(isatty=lambda: is_terminal)))
    ids = [place.dead(job_id) for job_id in "abc"]
    result = shell("dead-letters", "replay", *ids, *options, code=code)
    queue, warning, progress = result.stderr.split("\n", 2)
    assert queue == "A replay goes to the queue 'payments'."
    assert warning.startswith("Warning: No worker is known to read")
    assert line in progress if is_terminal else progress == ""
    assert "1/3" not in result.stdout


def test_paced_replay_needs_no_watch_process(place, shell):
    ids = [place.dead(job_id) for job_id in "abc"]
    assert "3 dead letters replayed: 0 succeeded" in shell("dead-letters", "replay", *ids, "--rate", 1000).stdout
    shell("dead-letters", "replay", *ids, "--rate", 1, "--to-queue", "other", code=2)
