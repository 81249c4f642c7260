"""Webhook signatures, checked against senders' published examples and an independent library."""

from __future__ import annotations

import base64
import hmac
import json
import math
import time
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

import pytest
from standardwebhooks import Webhook

from harness import Hmac, UsageError
from harness.features.sources.signatures import BadSignature

SLACK_BODY = (
    b"token=xyzz0WbapA4vBCDEFasx0q6G&team_id=T1DC2JH3J&team_domain=testteamnow&channel_id=G8PSS9T3V&"
    b"channel_name=foobar&user_id=U2CERLKJA&user_name=roadrunner&command=%2Fwebhook-collect&text=&"
    b"response_url=https%3A%2F%2Fhooks.slack.com%2Fcommands%2FT1DC2JH3J%2F397700885554%2F96rGlfmibIGlgcZRskXaIFfN&"
    b"trigger_id=398738663015.47445629121.803a0bc887a14d10d2c447fce8b6703c"
)


def fits(signed: Hmac, headers: dict[str, str], body: bytes) -> bool:
    try:
        signed.check(headers, body)
    except BadSignature:
        return False
    return True


def test_published_github_and_slack_examples_verify() -> None:
    github = Hmac.github("It's a Secret to Everybody")
    signature = "sha256=757107ea0eb2509fc211221cce984b8a37570b6d7586c22c46f4379c8b043e17"
    assert fits(github, {"x-hub-signature-256": signature}, b"Hello, World!")
    assert not fits(github, {"x-hub-signature-256": signature}, b"Hello, World?")
    slack = replace(Hmac.slack("8f742231b10e8888abcd99yyyzzz85a5"), tolerance=math.inf)
    headers = {
        "x-slack-signature": "v0=a2114d57b48eac39b9ad189dd8316235a7b4a8d21a10bd27519666489c69b503",
        "x-slack-request-timestamp": "1531420618",
    }
    assert fits(slack, headers, SLACK_BODY)
    assert not fits(replace(slack, tolerance=300), headers, SLACK_BODY), "the timestamp is from 2018"
    assert not fits(slack, headers | {"x-slack-request-timestamp": "1531420619"}, SLACK_BODY)


def test_standard_webhooks_library_signature_verifies() -> None:
    secret = "whsec_" + base64.b64encode(b"k" * 24).decode()
    now, body = datetime.now(UTC), b'{"a": 1}'
    headers = {
        "webhook-id": "msg_1",
        "webhook-timestamp": str(int(now.timestamp())),
        "webhook-signature": "v1,bm9uZQ== " + Webhook(secret).sign("msg_1", now, body),
    }
    assert fits(Hmac.standard(secret), headers, body)
    assert not fits(Hmac.standard(secret), headers | {"webhook-id": "msg_2"}, body)
    assert not fits(Hmac.standard(secret), headers | {"webhook-timestamp": "soon"}, body)


@pytest.mark.parametrize("secret", ["old", "new"])
def test_stripe_shopify_and_custom_signatures_verify_during_rotation(secret: str) -> None:
    body, now = b'{"id": "evt_1"}', int(time.time())

    def signed(content: bytes, algorithm: str = "sha256") -> Any:
        return hmac.new(secret.encode(), content, algorithm)

    stripe = f"t={now},v0=00,v1=00,v1={signed(b'%d.' % now + body).hexdigest()}"
    assert fits(Hmac.stripe("new", "old"), {"stripe-signature": stripe}, body)
    assert not fits(Hmac.stripe("other"), {"stripe-signature": stripe}, body)
    late = f"t={now - 400},v1={signed(b'%d.' % (now - 400) + body).hexdigest()}"
    assert not fits(Hmac.stripe("new", "old"), {"stripe-signature": late}, body)
    shopify = {"x-shopify-hmac-sha256": base64.b64encode(signed(body).digest()).decode()}
    assert fits(Hmac.shopify("new", "old"), shopify, body)
    own = Hmac(secrets=["new", "old"], header="X-Mine", algorithm="sha512", before="{X-Shop}:")
    assert fits(own, {"x-mine": signed(b"7:" + body, "sha512").hexdigest(), "x-shop": "7"}, body)


def test_error_reveals_neither_secret_nor_valid_signature() -> None:
    github = Hmac.github("s3cret")
    made = hmac.new(b"s3cret", b"x", "sha256").hexdigest()
    for headers in ({}, {"x-hub-signature-256": "sha256=00"}, {"x-hub-signature-256": "ä"}):
        with pytest.raises(BadSignature) as error:
            github.check(headers, b"x")
        assert "s3cret" not in f"{error.value}{github!r}"
        assert made not in str(error.value)


def test_setup_requests_are_recognised() -> None:
    asked = json.dumps({"type": "url_verification", "challenge": "3eZbrw"}).encode()
    greeting = Hmac.slack("s").greeting
    assert greeting is not None
    assert greeting({}, asked) == b"3eZbrw"
    assert greeting({}, b'{"type": "event_callback", "text": "url_verification"}') is None
    assert greeting({}, b"url_verification") is None


@pytest.mark.parametrize(
    ("options", "why"),
    [
        ({"secrets": ""}, "non-empty secrets"),
        ({"secrets": []}, "one or more"),
        ({"algorithm": "rot13"}, "not known to hashlib"),
        ({"before": "{timestamp}"}, "is not set"),
    ],
)
def test_invalid_hmac_options_are_rejected(options: dict[str, Any], why: str) -> None:
    with pytest.raises(UsageError, match=why):
        Hmac(**({"secrets": "s", "header": "X"} | options))
