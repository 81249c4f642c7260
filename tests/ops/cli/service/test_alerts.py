"""The `alerts` commands, including failing channels."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from harness.ops.alerts.alerter import deliver, evaluate
from harness.ops.checks.run import diagnose
from tests.ops.cli.conftest import Shell
from tests.rigs.alert_receivers import Receiver
from tests.rigs.dead_letters import Place


@pytest.fixture
def hook() -> Iterator[Receiver]:
    with Receiver() as receiver:
        yield receiver


def test_list_retry_mute_and_test(place: Place, hook: Receiver) -> None:
    shell = Shell(place.url, alerts=[{"type": "webhook", "url": hook.url, "name": "ops"}])
    assert shell("alerts", "list").stdout == "no alerts\n"
    assert "sent to ops" in shell("alerts", "test", "ops").stdout
    assert hook.requests[0].json["data"]["subject"] == "test"
    assert "Channels: ops" in shell("alerts", "test", "oops", code=3).stderr
    shell("alerts", "mute", "--for", "2h", "--reason", "maintenance")
    place.dead("a")
    evaluate(shell.harness)
    assert "no channel was notified" in shell("alerts", "list").stdout
    shell("alerts", "unmute")
    hook.answers = [(500, {}, b"out of order")]
    evaluate(shell.harness)
    deliver(shell.harness)
    assert "not sent after 1 attempt: HTTP 500 out of order" in shell("alerts", "list").stdout
    [finding] = [finding for finding in diagnose(shell.harness) if finding.name == "alerts"]
    assert "1 messages to ops could not be delivered: HTTP 500" in finding.what
    assert "1 message due" in shell("alerts", "retry").stdout
    assert deliver(shell.harness) == {"sent": 1, "failed": 0}
    assert "No undelivered" in shell("alerts", "retry", code=3).stderr
    [alert] = shell.json("alerts", "list")
    shell("alerts", "mute", alert["id"], "--for", "2h", "--reason", "we know", "--actor", "ann")
    [cause] = shell.json("dead-letters", "causes")
    assert (cause["muted_by"], cause["muted_reason"]) == ("ann", "we know")
    assert shell.json("audit", "list", "--action", "muted")["audit"][0]["note"] == "we know"
    assert "no open alert" in shell("alerts", "mute", 999, "--for", "2h", "--reason", "x", code=3).stderr.lower()
    shell.close()


def test_missing_channel_variable_is_reported(place: Place) -> None:
    shell = Shell(place.url, alerts=[{"type": "apprise", "url": "$NOT_THERE"}])
    [finding] = [finding for finding in diagnose(shell.harness) if finding.name == "alerts"]
    assert "needs NOT_THERE" in finding.what
    assert "NOT_THERE is not set" in shell("alerts", "test", "apprise", code=1).stderr
    shell.close()
