"""The `job` and `inbox` commands, and hints for unknown names and IDs."""

from __future__ import annotations

import json
import re

import pytest

from harness.failures.failure import Reason
from harness.ops.cli.jobs.job import why_unknown
from harness.store.fence import FenceState
from tests.ops.cli.conftest import Shell
from tests.rigs.dead_letters import Place

FAILURES = [
    {
        "error_type": "ValueError",
        "message": "bad luck",
        "traceback": "Traceback 1 …",
        "attempt": 1,
        "kind": "transient",
    },
    {"error_type": "bank.Timeout", "message": "no answer", "attempt": 2, "kind": "transient", "worker": "w1@host"},
]


def test_job_full_prints_all_details(place: Place, shell: Shell) -> None:
    place.wait("order-1")
    place.wait("order-2")
    place.run(
        "UPDATE core.inbox SET attempts = 2, failures = CAST(:failures AS jsonb), relay_error = 'no queue',"
        " correlation_id = 'corr', available_at = now() + interval '125 minutes' WHERE job_id = 'order-1'",
        failures=json.dumps(FAILURES),
    )
    out = shell("job", "order-1", "--full").stdout
    for word in (
        "job order-1: pay", "in 2 h", "2 failed (0 deliveries", "no queue", "billing/pay", "corr", "payments",
        '"account": 7', "2 failures", "Traceback 1 …", "bank.Timeout: no answer", "worker w1@host", "sha256",
        "application/json",
    ):  # fmt: skip
        assert word in out, word
    assert "order-2" not in out
    [seen] = shell.json("job", "order-1")
    assert seen["state"] == "waiting"
    row = seen["waiting"]
    assert (row["job_id"], row["failures"], row["arguments"]["kwargs"]) == ("order-1", FAILURES, {"account": 7})
    assert (row["message"]["queue"], row["relay_error"], row["attempts"]) == ("payments", "no queue", 2)


def test_shared_id_shows_both_jobs(place: Place, shell: Shell) -> None:
    place.wait("a")
    place.wait("a", task="ship")
    place.wait("a", service="shop")
    assert {row["task"] for row in shell.json("job", "a")} == {"pay", "ship"}


def test_job_describes_every_state(place: Place, shell: Shell) -> None:
    place.done("paid")
    letter_id = place.dead("broke")
    discarded = place.dead("dropped")
    shell("dead-letters", "discard", discarded, "--note", "sent twice", "--actor", "ann")
    place.wait("waits")
    place.wait("sent")
    place.run("UPDATE core.inbox SET leased_until = now() + interval '5 minutes' WHERE job_id = 'sent'")
    place.wait("calls")
    place.run("UPDATE core.processed_jobs SET state = 'claimed' WHERE job_id = 'calls'")
    for job_id, state, printed in (
        ("paid", "done", "pay paid: done"),
        ("broke", "dead", f"dead letter {letter_id}, exhausted"),
        ("dropped", "discarded", f"dead letter {discarded} was discarded: sent twice"),
        ("waits", "waiting", "attempt 1 is due now"),
        ("sent", "sent", "sent; queued in the broker"),
        ("calls", "claimed", "running an external call"),
    ):
        assert printed in shell("job", job_id).stdout.splitlines()[0]
        [seen] = shell.json("job", job_id)
        assert seen["state"] == state
    shown = shell("job", "dropped").stdout
    assert re.search(r"written.*\n.*discarded by ann: sent twice", shown), "in order of time"
    shown = shell("job", "broke").stdout
    assert f"celery -A yourapp harness dead-letters show {letter_id}\n" in shown
    assert f"celery -A yourapp harness dead-letters replay {letter_id}\n" in shown


def test_job_shows_not_ready_state_and_conflicts(place: Place, shell: Shell) -> None:
    place.wait("order-1")
    failure = {"kind": "not_ready", "message": "no label yet", "at": "2026-01-01T10:00:00+00:00", "attempt": 1}
    place.run("UPDATE core.inbox SET failures = CAST(:failures AS jsonb)", failures=json.dumps([failure]))
    assert "not ready yet: no label yet; next check now" in shell("job", "order-1").stdout
    letter_id = place.dead("order-1#83b99b98", reason=Reason.conflict)
    assert f"celery -A yourapp harness dead-letters show {letter_id}" in shell("job", "order-1").stdout
    shell("dead-letters", "replay", letter_id, "--expect", 1)
    assert f"different arguments is dead letter {letter_id}, replayed:\n" in shell("job", "order-1").stdout


def test_unknown_job_is_explained(shell: Shell) -> None:
    printed = " ".join(shell("job", "nobody", code=3).stderr.split())
    for words in (
        "has no record of job nobody",
        "never sent",
        "more than 7 days ago",
        "plain",
    ):
        assert words in printed
    assert shell.json("job", "nobody", code=3) == []
    assert "harness job order-1" in shell("inbox", "order-1", code=2).stderr


def test_unknown_job_hint_uses_queue_depth() -> None:
    assert why_unknown(9, "celery: 9 messages", "7d").startswith("Most likely it is still queued")
    assert why_unknown(None, "the broker does not say", "7d").startswith("Perhaps it is still queued")
    assert why_unknown(0, "celery: 0 messages", "7d").startswith("It is not in the queues that this app knows")


@pytest.mark.parametrize("prefix", ["", "shop:"])
def test_queued_job_is_found_in_a_routed_queue(
    shell: Shell, redis_url: str, prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("harness.worker.reporting.queues.BROKER_TIMEOUT", 60)
    options = {"global_keyprefix": prefix}
    shell.app.conf.update(broker_url=redis_url, broker_transport_options=options, task_routes={"mail.*": "mail"})
    for number in range(393):
        shell.app.send_task("mail.send", task_id=f"m{number}")
    assert "mail.send m7: queued in mail, behind 7 messages" in shell("job", "m7").stdout
    assert shell.json("job", "m392")[0] | {"state": "queued", "ahead": 392} == shell.json("job", "m392")[0]
    assert "mail: 393 messages). It may be in another queue" in " ".join(shell("job", "x", code=3).stderr.split())
    shell.app.close()


def test_queue_that_cannot_be_read_is_reported_with_its_depth(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("harness.worker.reporting.queues.BROKER_TIMEOUT", 60)
    shell.app.conf.task_routes = {"pay": {"queue": "unreadable"}}
    shell.app.send_task("pay", task_id="p1")
    printed = " ".join(shell("job", "p1", code=3).stderr.split())
    shell.app.connection().default_channel.queue_purge("unreadable")
    assert "Most likely it is still queued" in printed
    assert "unreadable: 1 message" in printed


def test_retrying_job_suggests_run_now(place: Place, shell: Shell) -> None:
    place.wait("order 1")
    hint = "celery -A yourapp harness inbox now 'order 1'\n"
    assert hint not in shell("job", "order 1").stdout, "it is due"
    place.run("UPDATE core.inbox SET available_at = now() + interval '1 hour'")
    assert hint in shell("job", "order 1").stdout


def test_cause_that_needs_review_suggests_show(place: Place, shell: Shell) -> None:
    cancelled, failed = place.dead("a", reason=Reason.revoked), place.dead("b")
    shown = shell("dead-letters", "causes").stdout
    assert f"celery -A yourapp harness dead-letters show {cancelled}\n" in shown
    assert f"show {failed}" not in shown


def test_run_now(place: Place, shell: Shell) -> None:
    for job_id in ("a", "b", "sent"):
        place.wait(job_id)
    place.run("UPDATE core.inbox SET available_at = now() + interval '1 hour', attempts = 2")
    place.run("UPDATE core.inbox SET leased_until = now() + interval '5 minutes' WHERE job_id = 'sent'")
    assert "1 job due now: a" in shell("inbox", "now", "a").stdout
    assert place.run("SELECT job_id, attempts FROM core.inbox WHERE available_at <= now()") == [("a", 2)]
    assert shell.json("inbox", "now", "--task", "pay")["due"] == ["a", "b"]
    assert "no matching job" in shell("inbox", "now", "sent", code=3).stdout
    assert "Specify job IDs" in shell("inbox", "now", code=2).stderr


def test_cancel(place: Place, shell: Shell) -> None:
    place.wait("order-1")
    place.run("UPDATE core.inbox SET attempts = 2")
    [cancelled] = shell.json("inbox", "cancel", "order-1", "--note", "customer left", "--actor", "ann")
    letter_id = cancelled["dead_letter_id"]
    letter = place.letter(letter_id)
    assert (letter.reason, letter.error_message, letter.status) == (
        "revoked",
        "by ann: customer left",
        "pending_review",
    )
    assert place.audit(letter_id) == [("dead_lettered", "ann", "revoked")]
    assert (place.state("order-1"), place.waiting("order-1")) == (FenceState.DEAD, None)
    assert "Cancelled: by ann: customer left" in shell("job", "order-1").stdout
    shell("dead-letters", "replay", letter_id)
    assert place.waiting("order-1").message == letter.message, "it can be run after all"


def test_cancel_rejects_jobs_that_are_not_waiting(place: Place, shell: Shell) -> None:
    assert "is not waiting" in shell("inbox", "cancel", "nobody", "--note", "x", code=3).stderr
    assert "--note is empty" in shell("inbox", "cancel", "a", "--note", " ", code=2).stderr
    place.wait("calls")
    place.run("UPDATE core.processed_jobs SET state = 'claimed'")
    assert "cannot be cancelled" in shell("inbox", "cancel", "calls", "--note", "x", code=1).stderr
    place.run("UPDATE core.processed_jobs SET state = 'done'")
    assert "is no longer waiting" in shell("inbox", "cancel", "calls", "--note", "x", code=1).stderr
    assert place.state("calls") is FenceState.DONE


def test_job_output_escapes_control_characters(place: Place, shell: Shell) -> None:
    place.wait("order-1")
    place.run("UPDATE core.inbox SET relay_error = chr(27) || '[31m', correlation_id = chr(27) || ']0;x'")
    assert chr(27) not in shell("job", "order-1", "--full").stdout


def test_job_id_is_rejected_as_dead_letter_id(shell: Shell) -> None:
    words: tuple[object, ...]
    for words in (("show", "order-2"), ("replay", "order-2"), ("discard", "order-2", "--note", "x"), ("show", 2**63)):
        printed = " ".join(shell("dead-letters", *words, code=2).stderr.replace("│", " ").split())
        assert f"celery -A yourapp harness job {words[1]}" in printed


def test_not_ready_spends_no_attempt(place: Place, shell: Shell) -> None:
    letter_id = place.dead("a", reason=Reason.not_ready)
    place.run("UPDATE core.dead_letters SET attempts = 1")
    assert shell("dead-letters", "list").stdout.splitlines()[1].split()[-2] == "0"
    assert "  attempts       0 (" in shell("dead-letters", "show", letter_id, "--full").stdout


def test_unknown_task_suggests_similar_names(place: Place, shell: Shell) -> None:
    place.dead("a", task="billing.credit_points")
    assert "did you mean billing.credit_points?" in shell("dead-letters", "list", "--task", "credit_points").stdout
    near = shell("dead-letters", "replay", "--task", "billing.credit_point", "--yes", code=3).stdout
    assert near == (
        "no dead letter matches; there is no task billing.credit_point: did you mean billing.credit_points?\n"
    )
    assert shell("dead-letters", "list", "--task", "pay").stdout == "no dead letter matches\n"
    assert shell("dead-letters", "list", "--task", "qqqqqq").stdout.endswith("there is no task qqqqqq\n")


def test_exit_codes_match_help(place: Place, shell: Shell) -> None:
    letter_id = place.dead("a")
    shell("dead-letters", "replay", 99, code=3)
    shell("dead-letters", "replay", 99, letter_id, code=4)
    shell("inbox", "--limit", 1)
    assert "even if the inbox is empty" in " ".join(shell("inbox", "--help").stdout.split())


def test_read_command_outage_mentions_no_transaction() -> None:
    unavailable = Shell("postgresql://ann:x@127.0.0.1:1/none", outage_hold=0.1)
    for words in (("dead-letters", "list"), ("inbox",)):
        printed = unavailable(*words, code=1).stderr
        assert "?." not in printed
        assert "not committed" not in printed
    assert "not committed" in unavailable("dead-letters", "discard", 1, "--note", "x", "--older", "1d", code=1).stderr
    unavailable.close()


def test_error_names_database_driver() -> None:
    for driver in ("pg8000", "asyncpg"):
        shell = Shell(f"postgresql+{driver}://ann:secret@127.0.0.1:1/none")
        printed = shell("inbox", code=1).stderr
        assert f"harness_database_url = …: names the driver {driver}; the harness uses psycopg2" in printed
        assert "postgresql://user:password@host:5432/database" in printed, "the example is not masked"
        assert "secret" not in printed
        shell.close()
    # In the second URL, the driver would parse part of the password as the port.
    for url in ("mysql://ann:secret@127.0.0.1:1/none", "postgresql://ann:x@y:secret@127.0.0.1:1/none"):
        shell = Shell(url)
        printed = shell("inbox", code=1).stderr
        assert "is not a PostgreSQL URL" in printed
        assert "secret" not in printed
        shell.close()


def test_password_in_the_query_of_the_url_is_not_shown(place: Place) -> None:
    user, password = place.database.url.username, place.database.url.password
    url = place.database.url.set(username=None, password=None).update_query_dict({"user": user, "password": password})
    shell = Shell(url.render_as_string(hide_password=False))
    printed = shell("migrate", "--check").stdout.replace("\n", "")  # long lines may wrap anywhere
    assert "password=***" in printed
    assert str(password) not in printed
    shell.close()


def test_ids_are_printed_verbatim(place: Place, shell: Shell) -> None:
    job_id = "order:key:100"
    letter_id = place.dead(job_id)
    place.run("UPDATE core.dead_letters SET error_message = ':warning: left'")
    assert job_id in shell("dead-letters", "list").stdout
    shown = shell("dead-letters", "show", letter_id).stdout
    assert (job_id in shown, ":warning:" in shown) == (True, True)


def test_missing_privileges_are_explained(place: Place) -> None:
    place.run("CREATE ROLE one_job_test LOGIN PASSWORD 'x'")
    try:
        url = place.database.url.set(username="one_job_test", password="x")
        unprivileged = Shell(url.render_as_string(hide_password=False))
        printed = unprivileged("inbox", code=1).stderr
        assert "permission denied for schema core" in printed
        assert "harness migrate --grants one_job_test" in printed
        checked = " ".join(unprivileged("check", code=1).stdout.split())
        assert "privileges: USAGE on schema core" in checked
        assert "harness migrate --grants one_job_test" in checked
        unprivileged.close()
    finally:
        place.run("DROP ROLE one_job_test")


def test_cancel_rejects_job_with_callbacks(place: Place, shell: Shell) -> None:
    body = json.dumps([[], {"account": 7}, {"errbacks": [{"task": "told"}]}])
    place.wait("order-1")
    place.run("UPDATE core.inbox SET body = convert_to(:body, 'UTF8')", body=body)
    printed = " ".join(shell("inbox", "cancel", "order-1", "--note", "x", code=1).stderr.split())
    assert "celery -A yourapp control revoke order-1" in printed
    assert place.waiting("order-1") is not None


def test_cancel_keeps_conflicting_message_of_dead_job(place: Place, shell: Shell) -> None:
    place.wait("order-1")
    place.run("UPDATE core.inbox SET letter_id = NULL")
    place.dead("order-1")
    assert "already has a dead letter" in shell("inbox", "cancel", "order-1", "--note", "x", code=1).stderr
    assert place.waiting("order-1") is not None
