"""Each alert opens one incident and resolves only that one. The vendors' APIs are mocked on loopback."""

import json
from collections.abc import Iterator

import pytest

from harness.ops.alerts.channels import send
from harness.ops.alerts.queries import CLOSED, OPENED, Notification
from harness.settings import AlertChannel
from tests.rigs.alert_receivers import Receiver, Request

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")  # raised by importing Apprise's plugins


def delivery(alert: str, event: str, attempts: int = 1) -> Notification:
    content = {"title": event, "text": event, "severity": "urgent"}
    return Notification(1, 1, alert, "channel", event, f"{alert}-{event}", content, attempts, None)


@pytest.fixture
def vendor(monkeypatch: pytest.MonkeyPatch) -> Iterator[Receiver]:
    from apprise.plugins import jira, opsgenie, pagerduty, splunk

    with Receiver(lambda request: (200, {}, b'{"requestId": "r"}')) as server:
        for regions in (jira.JIRA_API_LOOKUP, opsgenie.OPSGENIE_API_LOOKUP, pagerduty.PAGERDUTY_API_LOOKUP):
            for region in regions:
                monkeypatch.setitem(regions, region, server.url)
        monkeypatch.setattr(splunk.NotifySplunk, "notify_url", server.url)
        yield server


def open_two_and_close_one(vendor: Receiver, url: str) -> list[Request]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("ALERT_URL", url)
        for alert, event in (("a", OPENED), ("b", OPENED), ("a", CLOSED)):
            send(AlertChannel(type="apprise", url="$ALERT_URL"), delivery(alert, event))
    return vendor.requests


def test_pagerduty(vendor: Receiver) -> None:
    sent = [(r.json["dedup_key"], r.json["event_action"]) for r in open_two_and_close_one(vendor, "pagerduty://a@key")]
    assert sent == [("a", "trigger"), ("b", "trigger"), ("a", "resolve")]


def test_splunk_on_call(vendor: Receiver) -> None:
    sent = [(r.json["entity_id"], r.json["message_type"]) for r in open_two_and_close_one(vendor, "splunk://a@key")]
    assert sent == [("a", "CRITICAL"), ("b", "CRITICAL"), ("a", "RECOVERY")]


@pytest.mark.parametrize("url", ["opsgenie://key", "jira://key"])
def test_opsgenie(vendor: Receiver, url: str) -> None:
    a, b, close = open_two_and_close_one(vendor, url)
    assert (a.json["alias"], b.json["alias"], close.path) == ("a", "b", "/a/close?identifierType=alias")
    assert close.headers["authorization"] == "GenieKey key"


def test_better_stack_pages_on_the_configured_host(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TOKEN", "dummy")
    with Receiver() as api, Receiver() as other:
        first = {"data": [], "pagination": {"next": f"{other.url}/api/v3/incidents?page=2"}}
        api.answers = [(200, {}, json.dumps(body).encode()) for body in (first, {"data": []}, {"data": {"id": 9}})]
        channel = AlertChannel(
            type="betterstack", url=api.url, token="$TOKEN", email="ops@example.com", team_name="A&B", policy_id=7
        )
        assert send(channel, delivery("a", OPENED, attempts=2)) == "9"
    _, second, created = api.requests
    assert second.path.endswith("team_name=A%26B&page=2")
    assert (created.json["team_name"], created.json["policy_id"], other.requests) == ("A&B", "7", [])
