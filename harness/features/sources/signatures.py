"""Verify webhook HMAC signatures, with presets for common senders."""

import base64
import binascii
import hashlib
import hmac
import json
import re
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any, Literal

from harness.core.callables import reject_async
from harness.core.errors import HarnessError, UsageError
from harness.features.sources.readers import Where

Secret = str | bytes
#: Takes `(headers, body)`. Returns the response to a sender's setup request, or None for an ordinary message.
Greeting = Callable[[Mapping[str, str], bytes], bytes | None]


class BadSignature(HarnessError):
    """The signature is missing or invalid. The message is returned to the sender, so it contains no secret."""


@dataclass(frozen=True, kw_only=True)
class Hmac:
    """A sender's signature scheme and retry behaviour: `Hmac(secrets=[new, old], header="X-Signature")`.

    Args:
        secrets: One secret, or several during a rotation.
        header: The header that carries the signature.
        prefix: Text before the signature, such as `"sha256="`.
        separator: Separates several signatures in the header, of which one must match.
        encoding: The signature's encoding.
        algorithm: A `hashlib` algorithm.
        timestamp: The header with the signing time in Unix seconds. A value such as `"t="` names a part of the
            signature header instead.
        tolerance: The allowed clock difference in seconds.
        before: A template that is signed before the body, such as `"{timestamp}."`. Other names in braces are headers.
        id: The path of the message ID, as in `Fields`.
        greeting: A function `(headers, body)` that returns the response to a setup request, which is not ingested, or
            None for any other request.
        resend_window: How long the sender may repeat a message. The job's fences are retained at least a day longer.
        retry_headers: Headers that change between retries, in addition to the signature and timestamp.
        retry_counter: The JSON key of a small counter in the body that changes between retries.
        aliases: Maps alternative header names to the ones used above, in lower case.
        form: Whether the sender may post its JSON as a URL-encoded form.

    Raises:
        UsageError: An argument is invalid.
    """

    secrets: Secret | Sequence[Secret] = field(repr=False)
    header: str
    prefix: str = ""
    separator: str | None = None
    encoding: Literal["hex", "base64"] = "hex"
    algorithm: str = "sha256"
    timestamp: str | None = None
    tolerance: float = 300.0
    before: str = ""
    id: Where | None = None
    greeting: Greeting | None = field(default=None, repr=False)
    resend_window: timedelta = timedelta(0)
    retry_headers: Sequence[str] = ()
    retry_counter: str | None = None
    aliases: Mapping[str, str] = field(default_factory=dict, hash=False)
    form: bool = False

    def __post_init__(self) -> None:
        given = [self.secrets] if isinstance(self.secrets, str | bytes) else list(self.secrets)
        if not given or not all(isinstance(one, str | bytes) and one for one in given):
            raise UsageError("Hmac: secrets= needs one or more non-empty secrets. Check your environment variables.")
        if self.algorithm not in hashlib.algorithms_available:
            raise UsageError(f"Hmac: algorithm={self.algorithm!r} is not known to hashlib.")
        if "{timestamp}" in self.before and self.timestamp is None:
            raise UsageError("Hmac: before= has {timestamp}, but timestamp= is not set.")
        if not isinstance(self.resend_window, timedelta) or self.resend_window < timedelta(0):
            raise UsageError(f"Hmac: resend_window must be a non-negative timedelta, got {self.resend_window!r}.")
        if isinstance(self.retry_headers, str):
            raise UsageError(f"Hmac: retry_headers must be a list, such as [{self.retry_headers!r}].")
        reject_async(self.id, "Hmac: id=", "message")
        reject_async(self.greeting, "Hmac: greeting=", "headers, body")
        keys = tuple(one.encode() if isinstance(one, str) else one for one in given)
        object.__setattr__(self, "secrets", keys)

    @classmethod
    def github(cls, *secrets: Secret) -> Hmac:
        """Return the preset for GitHub. It responds to `ping` without creating a job.

        Args:
            *secrets: The webhook's secret, or several during a rotation.
        """
        return cls(
            secrets=secrets,
            header="X-Hub-Signature-256",
            prefix="sha256=",
            id="headers.X-GitHub-Delivery",
            greeting=_github_ping,
            resend_window=timedelta(days=7),  # Enterprise Server; 3 days on github.com
            form=True,
        )

    @classmethod
    def stripe(cls, *secrets: Secret) -> Hmac:
        """Return the preset for Stripe.

        Args:
            *secrets: The endpoint's signing secret, or several during a rotation.
        """
        return cls(
            secrets=secrets,
            header="Stripe-Signature",
            separator=",",
            prefix="v1=",
            timestamp="t=",
            before="{timestamp}.",
            id="body.id",
            resend_window=timedelta(days=30),
            retry_counter="pending_webhooks",
        )

    @classmethod
    def slack(cls, *secrets: Secret) -> Hmac:
        """Return the preset for Slack's Events API. It responds to `url_verification` without creating a job.

        Args:
            *secrets: The app's signing secret, or several during a rotation.
        """
        return cls(
            secrets=secrets,
            header="X-Slack-Signature",
            prefix="v0=",
            timestamp="X-Slack-Request-Timestamp",
            before="v0:{timestamp}:",
            id="body.event_id",
            greeting=_slack_challenge,
            resend_window=timedelta(days=1),
            retry_headers=("X-Slack-Retry-Num", "X-Slack-Retry-Reason"),
        )

    @classmethod
    def shopify(cls, *secrets: Secret) -> Hmac:
        """Return the preset for Shopify.

        Args:
            *secrets: The app's client secret, or several during a rotation.
        """
        return cls(
            secrets=secrets,
            header="X-Shopify-Hmac-SHA256",
            encoding="base64",
            id="headers.X-Shopify-Webhook-Id",
            resend_window=timedelta(days=2),
        )

    @classmethod
    def standard(cls, *secrets: Secret) -> Hmac:
        """Return the preset for Standard Webhooks and Svix.

        Args:
            *secrets: Raw bytes, or base64 strings with or without the `whsec_` prefix.

        Raises:
            UsageError: A string is not valid base64.
        """
        return cls(
            secrets=[_standard_key(one) if isinstance(one, str) else one for one in secrets],
            header="webhook-signature",
            separator=" ",
            prefix="v1,",
            encoding="base64",
            timestamp="webhook-timestamp",
            before="{webhook-id}.{timestamp}.",
            id="headers.webhook-id",
            resend_window=timedelta(days=90),  # Svix can resend for as long as it retains the payload
            aliases={f"svix-{name}": f"webhook-{name}" for name in ("id", "timestamp", "signature")},
        )

    def resolve_aliases(self, headers: Mapping[str, str]) -> dict[str, str]:
        """Return `headers` with each aliased header also under its standard name."""
        return {name: headers[alias] for alias, name in self.aliases.items() if alias in headers} | dict(headers)

    @property
    def volatile_headers(self) -> set[str]:
        """The lower-case names of all headers that change between retries."""
        names = {name.lower() for name in (*self.retry_headers, self.header, self.timestamp) if name}
        return names | {alias for alias, name in self.aliases.items() if name in names}

    def check(self, headers: Mapping[str, str], body: bytes) -> None:
        """Raise BadSignature unless the request is validly signed. Header names must be lower case."""
        headers = self.resolve_aliases(headers)
        value = headers.get(self.header.lower())
        if not value:
            raise BadSignature(f"There is no signature in the header {self.header}. Set a secret at the sender.")
        parts = value.split(self.separator) if self.separator else [value]
        signed = re.sub(r"\{([^}]+)\}", lambda found: self._part(found[1], headers, parts), self.before)
        if self.timestamp is not None:
            self._check_time(self._part("timestamp", headers, parts))
        given = [part.strip().removeprefix(self.prefix) for part in parts if part.strip().startswith(self.prefix)]
        matches = False
        for secret in self.secrets:
            made = hmac.new(_bytes(secret), signed.encode("latin-1", "replace") + body, self.algorithm).digest()
            text = made.hex() if self.encoding == "hex" else base64.b64encode(made).decode()
            for one in given:
                # No early exit, so that timing reveals nothing.
                matches |= hmac.compare_digest(one.encode("latin-1", "replace"), text.encode())
        if not matches:
            raise BadSignature(
                f"The signature in the header {self.header} does not match. Check that both sides use the same secret "
                "and that no proxy modifies the body."
            )

    def _part(self, name: str, headers: Mapping[str, str], parts: Sequence[str]) -> str:
        """Return the value of a placeholder in `before`."""
        if name != "timestamp":
            return headers.get(name.lower(), "")
        where = self.timestamp or ""
        if where.endswith("="):
            return next((part.strip().removeprefix(where) for part in parts if part.strip().startswith(where)), "")
        return headers.get(where.lower(), "")

    def _check_time(self, text: str) -> None:
        if not (text.isascii() and text.isdigit() and len(text) < 16):
            raise BadSignature("The request has no valid timestamp.")
        if abs(time.time() - int(text)) > self.tolerance:
            raise BadSignature(
                f"The request's timestamp is more than {self.tolerance:g} s from the current time. Sign each attempt "
                "separately, and synchronize the clocks."
            )


def _bytes(secret: Any) -> bytes:
    return secret if isinstance(secret, bytes) else str(secret).encode()


def _standard_key(secret: str) -> bytes:
    try:
        return base64.b64decode(secret.removeprefix("whsec_") + "==")
    except binascii.Error as error:
        raise UsageError("Hmac.standard: a secret is not base64. Expected a value like whsec_MfKQ9r…") from error


def _github_ping(headers: Mapping[str, str], body: bytes) -> bytes | None:
    return b"pong\n" if headers.get("x-github-event") == "ping" else None


def _slack_challenge(headers: Mapping[str, str], body: bytes) -> bytes | None:
    if b"url_verification" not in body:
        return None
    try:
        asked = json.loads(body)
    except ValueError:
        return None
    if not isinstance(asked, dict) or asked.get("type") != "url_verification":
        return None
    return str(asked.get("challenge", "")).encode()
