"""No tool calls a replay safe, or a failure free of effects, unless the job was rolled back."""

from contextlib import closing

import pytest
from celery.app.task import Context

from harness.arguments.message import Message
from harness.brokers.messages import BrokerMessage, build_delivery
from harness.canvas.callbacks import Callbacks
from harness.failures.failure import Reason
from harness.failures.reasons import AFTER_COMMIT
from harness.ops.access.identity import Permission
from harness.ops.alerts.alerter import _cause_alerts
from harness.ops.letters.causes import count_causes
from harness.outcomes.outcome import Duplicate
from tests.ops.cli.conftest import Shell
from tests.rigs.dead_letters import SERVICE


def load(account: int) -> None: ...


@pytest.fixture
def shell(console, place):
    with closing(Shell(place.url)) as made:
        for harness in (console.harness, made.harness):
            harness.job(name="load", atomic=False, shared=False)(load)
        yield made


def test_replay_of_a_non_atomic_job_is_not_called_safe(console, place, shell):
    place.dead("a", "load")
    count_causes(place.database, place.store, SERVICE)
    client = console.client(*Permission)
    shown = [client.get(path).text for path in ("/dead-letters/1", "/causes/1", "/api/v1/dead-letters/1")]
    shown += [shell("dead-letters", "show", 1).stdout, shell("job", "a").stdout]
    for text in shown:
        assert ("Only if the job is idempotent" in text, "take effect twice" in text) == (True, False)
    assert "has not taken effect" not in client.get("/jobs?id=a").text
    assert "atomic=False" in shell("dead-letters", "replay", 1, "--dry-run").stderr


@pytest.mark.parametrize("reason", [Reason.exhausted, Reason.permanent, Reason.outcome_unknown])
def test_replay_of_an_external_job_warns_of_the_age_of_its_key(console, place, shell, reason):
    for harness in (console.harness, shell.harness):
        harness.job(name="charge", effects="external", time_limit=30, shared=False)(load)
    place.dead("a", "charge", reason=reason)
    first = '{"at": "2026-03-02T10:00:00+00:00", "failed_after": 7200}'
    place.run(
        "UPDATE core.dead_letters SET failures = jsonb_build_array(failures->0 || :first) || failures", first=first
    )
    count_causes(place.database, place.store, SERVICE)
    client = console.client(*Permission)
    for text in (client.get("/dead-letters/1").text, " ".join(shell("dead-letters", "show", 1).stdout.split())):
        assert "first attempted between 2026-03-02 08:00 and 2026-03-02 10:00 UTC" in text
        assert ("may repeat the call" in text, "take effect twice" in text) == (True, False)
    cause = client.get("/causes/1").text
    assert ("may repeat the call" in cause, "take effect twice" in cause) == (True, False)


def test_failed_callback_is_not_described_as_an_external_call(console, place, shell):
    place.dead(job_id := f"a{AFTER_COMMIT}", reason=Reason.outcome_unknown)
    place.done(job_id)
    for text in (console.client(*Permission).get("/dead-letters/1").text, shell("dead-letters", "show", 1).stdout):
        assert ("work manually" in text, "idempotency key" in text.lower()) == (True, False)


@pytest.mark.parametrize(("result", "error_type"), [(b"", "ResultLost"), (None, "ResultNotKept")])
def test_unbuilt_callback_is_never_advised_to_be_resent(console, place, shell, result, error_type):
    message = Message(b"[]", "application/json", "utf-8", {"id": "charge", "task": "pay"}, {}, "jobs")
    delivery = build_delivery(BrokerMessage(message, redelivered=True), SERVICE)
    request = Context(id="charge", chain=[{"task": "pay", "args": [], "kwargs": {}, "options": {}}])
    Callbacks(console.harness, None, delivery, request).send(Duplicate(result))
    assert place.run("UPDATE core.dead_letters SET error_message = 'other words' RETURNING error_type") == [
        (error_type,)
    ]
    count_causes(place.database, place.store, SERVICE)
    client = console.client(*Permission)
    shown = [client.get(path).text for path in ("/", "/dead-letters/1", "/causes/1", "/api/v1/dead-letters/1")]
    shown += [shell("dead-letters", "show", 1).stdout]
    shown += [shell("dead-letters", "replay", 1, code=None).output]
    with place.database.begin() as session:
        shown += [" ".join(alert.lines) for alert in _cause_alerts(session, console.harness)]
    shown += [client.get("/api/v1/dead-letters/1/form").text] if result is None else []
    for text in shown:
        assert "Send only the remaining steps" in text
        for wrong in (
            "new ID",
            "producer resend",
            "can&#39;t be read",
            "has not taken effect",
            "do not run until they are replayed",
        ):
            assert wrong not in text
    assert "could not be built" in client.get("/causes").text
    assert "Send only the remaining steps" in " ".join(shell("explain", "undecodable").stdout.split())


def test_unreadable_message_that_quotes_a_callback_error_is_resent(console, place):
    place.dead("a", reason=Reason.undecodable)
    place.run("UPDATE core.dead_letters SET error_message = :text", text="chain of job a (pay) can't be sent: x")
    assert "resend it with a new ID" in console.client(*Permission).get("/dead-letters/1").text
