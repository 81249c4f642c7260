"""Authentication by token, session, one-time link, proxy headers and the identify hook."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from starlette.testclient import TestClient

from harness.core.errors import ConfigError
from harness.ops.access.identity import Identity, Permission
from harness.ops.access.queries import Tokens
from harness.ops.console import access
from tests.ops.console.conftest import Console

VIEW = Permission.view


def who(console: Console, client: TestClient, **headers: str) -> Identity | int:
    """Return the client's authenticated name, or the error status."""

    @console.app.get("/api/v1/who")
    def answer(known: access.CurrentIdentity) -> dict[str, Any]:
        return {
            "name": known.name,
            "permissions": sorted(known.permissions),
            "tenants": None if known.tenants is None else sorted(known.tenants),
            "clearance": known.clearance,
        }

    got = client.get("/api/v1/who", headers=headers)
    if got.status_code != 200:
        return got.status_code
    body = got.json()
    tenants = None if body["tenants"] is None else frozenset(body["tenants"])
    return Identity(body["name"], frozenset(map(Permission, body["permissions"])), tenants, body["clearance"])


def test_token_signs_in_and_its_session_ends_with_it(console: Console) -> None:
    secret = console.token(VIEW, tenants={"A"}, clearance=2, name="kim")
    kim = Identity("kim", frozenset({VIEW}), frozenset({"A"}), 2)
    browser = console.browser()
    assert who(console, browser) == 401
    assert who(console, browser, Authorization=f"Bearer {secret}") == kim
    assert who(console, browser, Authorization=f"Bearer {secret}x") == 401

    signed_in = browser.post("/sign-in", data={"token": secret})
    assert (signed_in.status_code, signed_in.headers["location"]) == (303, "/")
    cookie = signed_in.headers["set-cookie"]
    assert "HttpOnly" in cookie
    assert "SameSite=lax" in cookie
    assert secret not in cookie
    assert who(console, browser) == kim
    session = browser.cookies[console.app.state.access.cookie]
    assert who(console, console.browser(), Authorization=f"Bearer {session}") == 401  # not a bearer token

    database, store = console.place.database, console.place.store
    with database.begin() as work:
        [token] = store.get(Tokens).all(work, "billing")
        assert store.get(Tokens).revoke(work, "billing", token.id)
    assert who(console, browser) == 401
    stored = console.place.run("SELECT count(*) FROM core.console_tokens")
    assert stored[0][0] == 0


@pytest.mark.parametrize(
    "end", ["UPDATE core.console_tokens SET expires_at = now()", "DELETE FROM core.console_tokens"]
)
def test_stored_session_ends_with_its_token(console: Console, end: str) -> None:
    browser, other = console.browser(), console.browser()
    browser.post("/sign-in", data={"token": console.token(*Permission, name="kim")})
    other.post("/sign-in", data={"token": console.token(*Permission, name="lee")})
    letter = console.place.dead("a")
    assert browser.get(f"/dead-letters/{letter}").status_code == 200
    console.place.run(f"{end} WHERE name = 'kim' AND session_of IS NULL RETURNING id")
    for form in ({"act": "reveal"}, {"act": "discard", "reason": "late"}):
        assert browser.post(f"/dead-letters/{letter}", data=form).status_code == 401
    assert console.place.letter(letter).status == "pending_review"
    assert other.get(f"/dead-letters/{letter}").status_code == 200


def test_mistyped_token_keeps_the_link(console: Console) -> None:
    refused = console.browser().post("/sign-in", data={"token": "mistyped", "back": "/dead-letters?job=pay"})
    assert refused.status_code == 401
    assert '<input type="hidden" name="back" value="/dead-letters?job=pay">' in refused.text


def test_printed_link_works_once(console: Console) -> None:
    link = console.app.state.access.link("root")
    first, second = console.browser(), console.browser()
    assert first.get("/sign-in", params={"link": link}).headers["location"] == "/"
    known = who(console, first)
    assert isinstance(known, Identity)
    assert (known.name, known.permissions, known.tenants) == ("root", frozenset(Permission), None)
    assert second.get("/sign-in", params={"link": link}).status_code == 401
    assert who(console, second) == 401
    first.post("/sign-out")
    assert who(console, first) == 401


def test_identity_headers_require_trusted_proxy(start: Callable[..., Console]) -> None:
    groups = {"ops": {"permissions": ["view", "replay"], "tenants": ["A"], "clearance": 1}, "all": {"tenants": None}}
    console = start(console_proxies=("10.1.0.0/16",), console_groups=groups)
    headers = {"X-Forwarded-User": "kim", "X-Forwarded-Groups": "ops, unknown"}
    proxied = console.browser(client=("10.1.2.3", 4000))
    kim = Identity("kim", frozenset({VIEW, Permission.replay}), frozenset({"A"}), 1)
    assert who(console, proxied, **headers) == kim
    assert who(console, proxied) == 401
    for stranger in (console.browser(client=("10.2.0.1", 4000)), console.browser()):
        assert who(console, stranger, **headers, **{"X-Forwarded-For": "10.1.2.3"}) == 401
    more = who(console, proxied, **headers | {"X-Forwarded-Groups": "ops,all"})
    assert isinstance(more, Identity)
    assert more.tenants is None


def test_identify_hook_authenticates(start: Callable[..., Console]) -> None:
    async def identify(request: Any) -> Identity | None:
        return Identity("kim", frozenset({VIEW})) if request.headers.get("x-key") == "right" else None

    console = start(console_identify=identify)
    assert who(console, console.browser(), **{"X-Key": "right"}) == Identity("kim", frozenset({VIEW}))
    assert who(console, console.browser(), **{"X-Key": "wrong"}) == 401


def test_invalid_settings_are_reported(start: Callable[..., Console]) -> None:
    with pytest.raises(ConfigError, match=r"harness_console_proxies: 'proxy\.local'"):
        start(console_proxies=("proxy.local",))
    with pytest.raises(ConfigError, match=r"harness_console_groups\['ops'\].*'veiw' is not a valid Permission"):
        start(console_groups={"ops": {"permissions": ["veiw"]}})


def test_throttling_does_not_lock_out_valid_users(console: Console) -> None:
    secret = console.token(VIEW)
    browser, guesser = console.browser(), console.browser()
    browser.post("/sign-in", data={"token": secret})
    elsewhere = console.browser(client=("10.0.0.9", 1))
    codes = [guesser.post("/sign-in", data={"token": f"guess {n}"}).status_code for n in range(access.MAX_INVALID + 2)]
    assert codes == [401] * access.MAX_INVALID + [429] * 2
    assert guesser.post("/sign-in", data={"token": "stale"}).headers["retry-after"] == "60"
    assert isinstance(who(console, guesser, Authorization=f"Bearer {secret}"), Identity)
    assert guesser.post("/sign-in", data={"token": secret}).status_code == 303
    assert elsewhere.post("/sign-in", data={"token": secret}).status_code == 303
    assert isinstance(who(console, browser), Identity)


def test_cross_site_requests_are_rejected(console: Console) -> None:
    browser = console.browser()
    browser.post("/sign-in", data={"token": console.token(VIEW)})
    for foreign in (
        {"Sec-Fetch-Site": "cross-site", "Origin": "http://localhost"},
        {"Sec-Fetch-Site": "same-site"},
        {"Origin": "http://evil.example"},
        {"Origin": "null"},
    ):
        refused = browser.post("/sign-out", headers=foreign)
        assert refused.status_code == 403, foreign
    assert isinstance(who(console, browser), Identity)
    assert browser.post("/sign-out", headers={"Origin": "http://localhost"}).status_code == 303
    assert who(console, browser) == 401


def test_every_response_has_security_headers(console: Console) -> None:
    for path in ("/sign-in", "/no-such-page", "/api/v1/no-such-thing"):
        headers = console.browser().get(path).headers
        assert "default-src 'none'" in headers["content-security-policy"]
        assert "frame-ancestors 'none'" in headers["content-security-policy"]
        assert (headers["x-content-type-options"], headers["cache-control"]) == ("nosniff", "no-store")
        assert "server" not in headers


def test_console_behind_https_sets_a_secure_cookie(console: Console) -> None:
    secret = console.token(VIEW)
    for base in ("https://localhost", "http://console.example"):
        client = TestClient(console.app, base_url=base, follow_redirects=False)
        assert "Secure" in client.post("/sign-in", data={"token": secret}).headers["set-cookie"]
    assert "Secure" not in console.browser().post("/sign-in", data={"token": secret}).headers["set-cookie"]


def test_foreign_bearer_token_leaves_the_decision_to_the_proxy_or_hook(start: Callable[..., Console]) -> None:
    def identify(request: Any) -> Identity | None:
        return Identity("app", frozenset({VIEW})) if request.headers.get("authorization") == "Bearer the.app" else None

    groups = {"Qualité": {"permissions": ["view", "discard"], "tenants": None}}
    console = start(console_proxies=("10.1.0.0/16",), console_groups=groups, console_identify=identify)
    proxied = console.browser(client=("10.1.2.3", 4000))
    forwarded = {
        "Authorization": "Bearer the.proxy",
        "X-Forwarded-User": "kim",
        "X-Forwarded-Groups": "Qualité".encode(),
    }
    assert proxied.get("/api/v1/dead-letters", headers=forwarded).status_code == 200
    assert console.browser().get("/api/v1/dead-letters", headers=forwarded).status_code == 401
    assert who(console, console.browser(), Authorization="Bearer the.app") == Identity("app", frozenset({VIEW}))

    url = f"/api/v1/dead-letters/{console.place.dead('a')}/discard"
    elsewhere = {"Sec-Fetch-Site": "cross-site"}
    for path in (url, "/sign-out"):
        assert proxied.post(path, json={"note": "x"}, headers=forwarded | elsewhere).status_code == 403
    assert console.client(*Permission).post(url, json={"note": "x"}, headers=elsewhere).status_code == 200


def test_reading_route_rejects_repeated_query_parameter(console: Console) -> None:
    client = console.client(*Permission)
    for path in ("dead-letters", "inbox", "causes", "runs"):
        answer = client.get(f"/api/v1/{path}?task=a&task=b")
        assert (answer.status_code, answer.json()["errors"][0]["where"]) == (422, ["query", "task"])
    assert client.get("/api/v1/dead-letters?argument=a:1&argument=b:2").status_code == 200
