"""No tool calls a replay safe, or a failure free of effects, unless the job was rolled back."""

from contextlib import closing

import pytest

from harness.core.failure import Reason
from harness.core.reasons import AFTER_COMMIT
from harness.ops.access.identity import Permission
from harness.ops.letters.causes import count_causes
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
        assert ("may have forgotten" in text, "take effect twice" in text) == (True, False)
    cause = client.get("/causes/1").text
    assert ("may have forgotten" in cause, "take effect twice" in cause) == (True, False)


def test_failed_callback_is_not_described_as_an_external_call(console, place, shell):
    place.dead(job_id := f"a{AFTER_COMMIT}", reason=Reason.outcome_unknown)
    place.done(job_id)
    for text in (console.client(*Permission).get("/dead-letters/1").text, shell("dead-letters", "show", 1).stdout):
        assert ("work manually" in text, "idempotency key" in text.lower()) == (True, False)
