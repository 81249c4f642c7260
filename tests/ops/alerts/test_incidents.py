"""Each alert opens one incident and resolves only that one. The vendors' APIs are mocked on loopback."""

import json
from collections.abc import Iterator
from dataclasses import replace

import pytest

from harness.ops.alerts import channels
from harness.ops.alerts.channels import send
from harness.ops.alerts.queries import CLOSED, OPENED, UPDATED, Notification
from harness.settings import AlertChannel
from tests.rigs.alert_receivers import BetterStack, Receiver, Request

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


def test_signl4_resolves_although_its_url_has_a_status(vendor: Receiver, monkeypatch) -> None:
    from apprise.plugins.signl4 import NotifySIGNL4

    monkeypatch.setattr(NotifySIGNL4, "notify_url", vendor.url)
    closing = open_two_and_close_one(vendor, "signl4://dummysecret?status=new")[-1].json
    assert (closing["X-S4-ExternalID"], closing["X-S4-Status"]) == ("a", "resolved")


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


@pytest.mark.parametrize(("teams", "incidents"), [("", 1), ("/red/blue", 2)])
def test_better_stack_url_opens_and_resolves_one_incident_per_team(monkeypatch, teams, incidents) -> None:
    from apprise.plugins.betterstack import NotifyBetterStack

    monkeypatch.setenv("ALERT_URL", f"betterstack://the-token/ops@example.com{teams}?policy=7")
    with BetterStack() as api:
        monkeypatch.setattr(channels, "BETTER_STACK", api.url)
        monkeypatch.setattr(NotifyBetterStack, "incident_url", f"{api.url}/api/v3/incidents")
        reference = None
        for event in (OPENED, UPDATED, CLOSED):
            sent = replace(delivery("alert-1", event), reference=reference)
            reference = send(AlertChannel(type="apprise", url="$ALERT_URL"), sent)
    assert (len(api.incidents), api.open) == (incidents, 0)
    assert api.incidents[0]["attributes"].items() >= {"requester_email": "ops@example.com", "policy_id": "7"}.items()


@pytest.mark.parametrize("url", [f"spike://{'a' * 32}", "xmatters://key@acme/integration"])
def test_service_that_cannot_resolve_gets_only_the_opening(monkeypatch, url) -> None:
    import apprise

    titles = []
    monkeypatch.setattr(
        type(apprise.Apprise.instantiate(url)), "send", lambda _, title, **more: not titles.append(title)
    )
    monkeypatch.setenv("ALERT_URL", url)
    for event in (OPENED, UPDATED, CLOSED):
        send(AlertChannel(type="apprise", url="$ALERT_URL"), delivery("a", event))
    assert titles == [OPENED]


def test_text_stays_text_on_a_service_that_takes_html(vendor: Receiver, monkeypatch) -> None:
    from apprise.plugins.telegram import NotifyTelegram

    monkeypatch.setattr(NotifyTelegram, "notify_url", f"{vendor.url}/bot")
    monkeypatch.setenv("ALERT_URL", "tgram://123456789:dummy/1")
    content = {"title": "a <lambda> fails", "text": "in <module>\nsecond", "severity": "urgent"}
    send(AlertChannel(type="apprise", url="$ALERT_URL"), replace(delivery("a", OPENED), content=content))
    lines = vendor.requests[-1].json["text"].replace("\u200b", "").splitlines()
    assert lines[:3] == ["<b>a &lt;lambda&gt; fails</b>", "in &lt;module&gt;", "second"]
