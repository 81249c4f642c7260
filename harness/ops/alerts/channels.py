"""Deliver alerts to webhooks, Better Stack and Apprise, and request heartbeat URLs. Requires the `alerts` extra."""

import base64
import hashlib
import hmac
import json
import logging
import os
import re
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from importlib.util import find_spec
from typing import Any
from urllib.parse import parse_qsl, quote, urlencode

from harness.core.errors import HarnessError
from harness.core.quoting import defuse_markup
from harness.core.text import bounded, masked
from harness.ops.alerts.queries import CLOSED, OPENED, UPDATED, Notification
from harness.settings import AlertChannel

#: The timeouts in seconds for each network operation and for a whole response.
IO_TIMEOUT = 5.0
RESPONSE_TIMEOUT = 10.0
#: The maximum response size in bytes.
MAX_RESPONSE_BYTES = 4_000_000
#: The longest Retry-After that is honoured, in seconds.
MAX_RETRY_AFTER = 3600.0
BETTER_STACK = "https://uptime.betterstack.com"
#: The timeout in seconds for paging through open incidents.
SEARCH_TIMEOUT = 15.0
#: The attribute that identifies an incident, by Apprise plugin. The other incident plugins call it `dedup`.
_INCIDENT_KEYS = {
    "NotifyJira": "alias",
    "NotifyOpsgenie": "alias",
    "NotifyPagerTree": "thirdparty",
    "NotifySIGNL4": "external_id",
    "NotifySplunk": "entity_id",
}
#: The Apprise plugins that page someone for every message, and can neither update nor resolve.
_OPEN_ONLY = ("NotifyLFGAlarm", "NotifySpike", "NotifyXMatters")
_INSTALL = "pip install 'httpx2>=2.16' 'apprise>=2.4,<3'"
_is_pinging = ContextVar("is_pinging", default=False)


class NotSent(HarnessError):
    """Delivery was not confirmed.

    `after` is the server's Retry-After in seconds. `is_down` means that other messages would fail too.
    """

    def __init__(self, why: str, after: float = 0.0, *, is_down: bool = True) -> None:
        super().__init__(why)
        self.after = after
        self.is_down = is_down


def get_events(channel: AlertChannel) -> tuple[str, ...]:
    """Return the events that a channel receives. Better Stack cannot change an incident's text."""
    return {"betterstack": (OPENED, CLOSED), "heartbeat": ()}.get(channel.type, (OPENED, UPDATED, CLOSED))


def find_obstacle(channel: AlertChannel) -> str | None:
    """Return why this process cannot send to a channel, if it lacks a variable or a package."""
    try:
        for value in (channel.url, channel.token, *channel.secrets):
            _read(value, [])
    except NotSent as error:
        return str(error)
    package = "apprise" if channel.type == "apprise" else "httpx2"
    return None if find_spec(package) else f"{package} is missing: {_INSTALL}"


def preload(channel: AlertChannel) -> None:
    """Import what the first message to a channel would. Apprise loads all of its plugins, which takes a while."""
    with suppress(Exception):  # sending reports it
        if channel.type == "apprise":
            import apprise

            apprise.Apprise.instantiate("json://localhost")  # this sends nothing
        else:
            import httpx2

            httpx2.Client().close()


def ping(channel: AlertChannel) -> None:
    """Request the URL of a heartbeat channel. Raises NotSent, with the URL masked."""
    secrets = [channel.url]
    # The URL is a secret, which httpx would log at every pass.
    logging.getLogger("httpx2").addFilter(_is_not_ping)
    token = _is_pinging.set(True)
    try:
        with _masking_errors(secrets):
            _request("GET", _read(channel.url, secrets))
    finally:
        _is_pinging.reset(token)


def _is_not_ping(record: logging.LogRecord) -> bool:
    return not _is_pinging.get()


def send(channel: AlertChannel, delivery: Notification) -> str | None:
    """Send a message and return the channel's incident ID, if any. Raises NotSent, with secrets masked."""
    secrets: list[str] = []
    with _masking_errors(secrets):
        values = {name: _read(getattr(channel, name), secrets) for name in ("url", "token")}
        match channel.type:
            case "webhook":
                keys = [_read(secret, secrets) for secret in channel.secrets]
                _webhook(values["url"], keys, delivery)
            case "betterstack":
                fields = {"requester_email": channel.email, "team_name": channel.team_name}
                fields["policy_id"] = str(channel.policy_id)
                return _better_stack(values["url"] or BETTER_STACK, values["token"], fields, delivery)
            case "apprise":
                return _apprise(values["url"], delivery)
            case "heartbeat":
                ping(channel)
    return None


@contextmanager
def _masking_errors(secrets: list[str]) -> Iterator[None]:
    try:
        yield
    except NotSent as error:
        raise NotSent(_mask_secrets(str(error), secrets), error.after, is_down=error.is_down) from None
    except ImportError as error:
        raise NotSent(f"{error.name} is missing: {_INSTALL}") from None


def _read(value: str, secrets: list[str]) -> str:
    """Resolve `$NAME` from the environment, adding its value to `secrets`."""
    if not value.startswith("$"):
        return value
    found = os.environ.get(value[1:], "").strip()
    if not found:
        raise NotSent(f"the environment variable {value[1:]} is not set")
    secrets.append(found)
    return found


def _mask_secrets(why: str, secrets: list[str]) -> str:
    """Mask the secrets in `why`, including the components of secret URLs."""
    parts = {part for secret in secrets for part in (secret, *re.split(r"[/:@?&=]", secret)) if len(part) >= 6}
    for part in sorted(parts, key=len, reverse=True):
        why = why.replace(part, "***")
    return bounded(" ".join(masked(why).split()), 500)


# -- webhook -----------------------------------------------------------------------------------------------------------


def _webhook(url: str, secrets: list[str], delivery: Notification) -> None:
    """POST in the Standard Webhooks format, with the same ID and body on every attempt."""
    message = {
        "type": f"alert.{delivery.event}",
        "timestamp": delivery.content["at"],
        "data": {"alert": delivery.alert_key, **{k: v for k, v in delivery.content.items() if k != "at"}},
    }
    body = json.dumps(message, sort_keys=True).encode()
    now = str(int(time.time()))
    headers = {"content-type": "application/json", "webhook-id": delivery.key, "webhook-timestamp": now}
    if secrets:
        signed = f"{delivery.key}.{now}.".encode() + body
        headers["webhook-signature"] = " ".join(f"v1,{_signature(secret, signed)}" for secret in secrets)
    _request("POST", url, content=body, headers=headers)


def _signature(secret: str, signed: bytes) -> str:
    try:
        key = base64.b64decode(secret.removeprefix("whsec_") + "==", validate=False)
    except ValueError:
        raise NotSent("the webhook's secret is not base64: expected a value like whsec_MfKQ9r8GKYqr…") from None
    return base64.b64encode(hmac.new(key, signed, hashlib.sha256).digest()).decode()


# -- Better Stack ------------------------------------------------------------------------------------------------------


def _better_stack(url: str, token: str, fields: Mapping[str, Any], delivery: Notification) -> str | None:
    """Open or resolve the alert's incident. The API has no idempotency key, so a retry searches for it first.

    `fields` are added to a new incident, except those that are None or empty.
    """
    incidents = f"{url.rstrip('/')}/api/v3/incidents"
    headers = {"authorization": f"Bearer {token}"}
    team = {"team_name": fields["team_name"]} if fields["team_name"] else {}
    incident = delivery.reference
    if incident is None and (delivery.attempts > 1 or delivery.event == CLOSED):
        incident = _find_incident(incidents, headers, team, delivery.alert_key)
    if delivery.event == CLOSED:
        if incident is not None:
            # 409: already resolved. 404: deleted.
            _request("POST", f"{incidents}/{incident}/resolve", headers=headers, json={}, allowed=(404, 409))
        return incident
    if incident is not None:
        return incident
    # Better Stack forwards incidents to chat.
    content = {name: defuse_markup(delivery.content[name]) for name in ("title", "text")}
    urgent = delivery.content["severity"] == "urgent"
    response = _request(
        "POST",
        incidents,
        headers=headers,
        json={
            "name": content["title"],
            "summary": content["title"],
            "description": content["text"],
            "call": urgent,
            "sms": urgent,
            "push": True,
            "email": True,
            **{name: value for name, value in fields.items() if value not in (None, "")},
            "metadata": {"harness_alert": [{"type": "String", "value": delivery.alert_key}]},
        },
    )
    try:
        return str(response["data"]["id"])
    except KeyError, TypeError:
        raise NotSent("Better Stack's response has no incident ID") from None


def _find_incident(incidents: str, headers: dict[str, str], team: dict[str, str], key: str) -> str | None:
    """Return the ID of the open incident with this key in its metadata."""
    query = {"resolved": "false", "per_page": "50", **team}
    end = time.monotonic() + SEARCH_TIMEOUT
    while time.monotonic() < end:
        page = _request("GET", f"{incidents}?{urlencode(query)}", headers=headers)
        try:
            for incident in page["data"]:
                if key in json.dumps(incident["attributes"].get("metadata")):
                    return str(incident["id"])
            url = (page.get("pagination") or {}).get("next")
        except KeyError, TypeError, AttributeError:
            raise NotSent("Better Stack's response is not a list of incidents") from None
        if not url:
            return None
        # The link may name another host. Use only its query, so that the token stays with the configured one.
        following = query | dict(parse_qsl(str(url).partition("?")[2]))
        if following == query:
            raise NotSent("Better Stack's link to the next page does not select another page")
        query = following
    raise NotSent("timed out searching Better Stack's open incidents")


# -- Apprise -----------------------------------------------------------------------------------------------------------


def _apprise(url: str, delivery: Notification) -> str | None:
    """Notify through Apprise. The last line is the delivery key, so that readers can recognise a repeat."""
    import apprise

    to = apprise.Apprise()
    if not to.add(url):
        raise NotSent("Apprise cannot parse this URL: see https://appriseit.com/services/")
    plugins = [*to]
    to.clear()
    incident = None
    for plugin in plugins:
        name = type(plugin).__name__
        if name == "NotifyBetterStack" and not plugin.host:  # with a host, it sends log entries
            incident = _better_stack_by_url(plugin, delivery, is_alone=len(plugins) == 1)
        elif _key_incident(plugin, delivery.alert_key) == "alias" and delivery.event == CLOSED:
            _close_by_alias(plugin, delivery)
        elif name not in _OPEN_ONLY or delivery.event == OPENED:
            to.add(plugin)
    if not to:
        return incident
    content = {name: defuse_markup(delivery.content[name]) for name in ("title", "text")}
    kind = apprise.NotifyType.SUCCESS if delivery.event == CLOSED else apprise.NotifyType.FAILURE
    capture: Any = apprise.LogCapture
    with capture(level=logging.WARNING) as output:
        body = f"{content['text']}\n\n{delivery.key}"
        if not to.notify(title=content["title"], body=body, body_format=apprise.NotifyFormat.TEXT, notify_type=kind):
            raise NotSent(output.getvalue() or "Apprise could not deliver it and gave no reason")
    return incident


def _better_stack_by_url(plugin: Any, delivery: Notification, *, is_alone: bool) -> str | None:
    """Serve a `betterstack://` URL like a `betterstack` channel, because Apprise's plugin can only open incidents."""
    from apprise.plugins.betterstack import BETTERSTACK_ALERT_METHODS

    if delivery.event == UPDATED:
        return delivery.reference
    fields = {"requester_email": plugin.from_addr, "policy_id": plugin.policy, "team_wait": plugin.team_wait}
    if plugin.alert is not None:
        fields |= {field: method in plugin.alert for method, field in BETTERSTACK_ALERT_METHODS.items()}
    teams = plugin.targets or [None]
    found = [_better_stack(BETTER_STACK, plugin.token, fields | {"team_name": team}, delivery) for team in teams]
    return found[0] if is_alone and len(found) == 1 else None  # only one ID can be stored, so several are searched for


def _key_incident(plugin: Any, alert_key: str) -> str | None:
    """Make an incident plugin open and resolve one incident per alert. Return the attribute that holds the key."""
    attribute = _INCIDENT_KEYS.get(type(plugin).__name__, "dedup")
    if not (hasattr(plugin, attribute) and hasattr(plugin, "action")):
        return None
    setattr(plugin, attribute, alert_key)
    plugin.action = "map"  # a failure triggers, a success resolves
    if type(plugin).__name__ == "NotifySIGNL4":
        plugin.status = None  # its URL's status would override the action
    return attribute


def _close_by_alias(plugin: Any, delivery: Notification) -> None:
    """Close an Opsgenie or Jira alert. Apprise can only close alerts that it remembers opening."""
    from apprise.plugins import jira, opsgenie

    regions = jira.JIRA_API_LOOKUP if type(plugin).__name__ == "NotifyJira" else opsgenie.OPSGENIE_API_LOOKUP
    url = f"{regions[plugin.region_name]}/{quote(plugin.alias, safe='')}/close?identifierType=alias"
    headers = {"authorization": f"GenieKey {plugin.apikey}"}
    _request("POST", url, headers=headers, json={"note": delivery.content["title"]}, allowed=(404,))


# -- HTTP --------------------------------------------------------------------------------------------------------------


def _request(method: str, url: str, *, allowed: tuple[int, ...] = (), **options: Any) -> Any:
    """Return the JSON response, or None. Raises NotSent unless the status is 2xx or in `allowed`."""
    import httpx2

    end = time.monotonic() + RESPONSE_TIMEOUT
    try:
        with (
            httpx2.Client(timeout=IO_TIMEOUT, follow_redirects=False) as client,
            client.stream(method, url, **options) as response,
        ):
            body = b"".join(_bounded(response.iter_bytes(), end))
            status = response.status_code
            headers = response.headers
    except (httpx2.HTTPError, httpx2.InvalidURL, httpx2.StreamError, ValueError, OSError) as error:
        raise NotSent(f"{type(error).__name__}: {error}") from None
    if 200 <= status < 300 or status in allowed:
        with suppress(ValueError):
            return json.loads(body)
        return None
    output = body[:200].decode(errors="replace")
    # Overload and authentication errors affect every message. Other errors concern only this one.
    is_down = status >= 500 or status in (401, 403, 404, 408, 429)
    raise NotSent(f"HTTP {status} {output}", _parse_retry_after(headers.get("retry-after")), is_down=is_down)


def _bounded(pieces: Iterator[bytes], end: float) -> Iterator[bytes]:
    size = 0
    for piece in pieces:
        size += len(piece)
        if size > MAX_RESPONSE_BYTES or time.monotonic() > end:
            raise NotSent("the response is too large or too slow")
        yield piece


def _parse_retry_after(value: str | None) -> float:
    """Parse a Retry-After header into seconds, or 0."""
    if not value:
        return 0.0
    with suppress(ValueError, TypeError, OverflowError):
        if value.strip().isdigit():
            return min(float(value), MAX_RETRY_AFTER)
        left = (parsedate_to_datetime(value) - datetime.now(UTC)).total_seconds()
        return min(max(0.0, left), MAX_RETRY_AFTER)
    return 0.0
