"""Pages hide arguments without `view_payload`, and buttons without their permission."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from starlette.testclient import TestClient

from harness.failures.failure import Reason
from harness.ops.access.identity import Permission
from harness.ops.access.queries import Tokens
from harness.ops.console.app import create_app
from tests.ops.console.pages.night import SCRIPT, SERVICE, Night, make_app


@pytest.fixture(scope="module")
def app(night: Night) -> Iterator[Any]:
    harness = make_app(night.place.url)
    app = create_app(harness)
    yield app
    app.state.access.database.dispose()
    harness.close()


@contextmanager
def signed_in(
    app: Any, night: Night, *permissions: Permission, tenants: set[str] | None = None
) -> Iterator[TestClient]:
    with night.place.database.begin() as session:
        options = {"permissions": permissions, "tenants": tenants, "clearance": 3}
        token = night.store.get(Tokens).create(session, SERVICE, "Ben", **options)
    headers = {"Authorization": f"Bearer {token}"}
    with TestClient(app, base_url="http://localhost", follow_redirects=False, headers=headers) as client:
        yield client


def pages(night: Night) -> dict[str, str]:
    cause = night.place.one("SELECT id FROM core.causes WHERE task = 'billing.credit_points'")
    letters = {name: f"/dead-letters/{ids[0]}" for name, ids in night.letters.items()}
    return letters | {
        "overview": "/",
        "causes": "/causes",
        "closed": "/causes?which=closed",
        "one by one": "/dead-letters",
        "cause": f"/causes/{cause}",
        "job": "/jobs?id=credit-order-88201",
        "inbox": "/inbox",
        "waiting": "/inbox?for=attempt",
        "workers": "/workers",
        "schedule": "/schedule",
        "system": "/system",
        **{state: f"/jobs?state={state}" for state in ("running", "queued", "retrying", "scheduled", "held", "stuck")},
    }


@pytest.mark.slow
def test_viewer_sees_no_payloads_or_buttons(app: Any, night: Night) -> None:
    with signed_in(app, night, Permission.view) as ben:
        for name, path in pages(night).items():
            answer = ben.get(path)
            assert answer.status_code == 200, (name, answer.text)
            text = answer.text.replace("/jobs?id=credit-order-88201", "").replace("credit-order-88201", "")
            text = re.sub(r'="\d{4}-\d\d-\d\dT[^"]*"', "", text)  # microseconds can contain any digits
            for secret in ("ledger-api", "4711", "octo-org", "credit-order-", "example.com", ">None<"):
                assert secret not in text, (name, secret)
            assert 'name="act"' not in text, name
        assert "This requires the permission replay." in ben.get(f"/dead-letters/{night.letters['order'][0]}").text
        for path in ("/audit", "/inbox?key=account-4711", "/causes?q=ledger", "/dead-letters?q=ledger"):
            assert ben.get(path).status_code == 403, path
        assert 'href="/audit"' not in ben.get("/").text


def test_pages_hide_other_tenants(app: Any, night: Night) -> None:
    with signed_in(app, night, Permission.view, Permission.view_payload, tenants={"initech"}) as ben:
        shown = ben.get("/causes").text
        assert "25 dead letters, 1 cause" in shown
        assert "acme" not in shown + ben.get("/dead-letters").text + ben.get("/").text
        unknown = ben.get(f"/dead-letters/{night.letters['payment'][0]}")
        assert unknown.status_code == 404
        assert unknown.text == ben.get("/dead-letters/999999").text


def test_forms_enforce_permissions(app: Any, night: Night) -> None:
    [letter] = night.letters["payment"]
    with signed_in(app, night, Permission.view, Permission.view_payload) as ben:
        assert ben.post(f"/dead-letters/{letter}", data={"act": "replay"}).status_code == 403
        assert ben.post(f"/dead-letters/{letter}", data={"act": "discard", "reason": "x"}).status_code == 403
        assert ben.post(f"/dead-letters/{letter}", data={"act": "no such"}).status_code == 404
    assert night.place.letter(letter).status == "pending_review"


def test_unsafe_replay_is_individual_and_needs_reason(app: Any, night: Night) -> None:
    """A conflict runs in addition to the first job, and a job with an unknown outcome may have run."""
    conflict, unknown = night.place.dead("order-1#83b99b98", reason=Reason.conflict), night.letters["order"][0]
    waiting = "SELECT count(*) FROM core.inbox WHERE job_id LIKE 'order-1#%'"
    with signed_in(app, night, *Permission) as ben:
        page = f"/dead-letters/{conflict}"
        assert "Run it as well…" in ben.get(page).text
        assert "both will take effect" in ben.get(f"{page}?do=beside").text
        chosen = ben.post("/dead-letters", data={"act": "replay-chosen", "id": [conflict, unknown]})
        assert "These may take effect a second time: " in chosen.text
        ben.post(page, data={"act": "beside", "reason": " "})
        assert night.place.one(waiting) == 0
        ben.post(page, data={"act": "beside", "reason": "two orders with one number"})
        assert night.place.one(waiting) == 1


def test_resubmitted_form_is_idempotent(app: Any, night: Night) -> None:
    cause = night.place.one("SELECT id FROM core.causes WHERE task = 'billing.export_ledger'")
    with signed_in(app, night, *Permission) as ann:
        form = {"act": "note", "reason": "Asked the ledger team", "once": "a1"}
        sent = [ann.post(f"/causes/{cause}", data=form) for _ in range(2)]
        assert [(each.status_code, each.headers["location"]) for each in sent] == [
            (303, f"/causes/{cause}?told=noted")
        ] * 2
    assert night.place.one("SELECT jsonb_array_length(notes) FROM core.causes WHERE id = :id", id=cause) == 1


def test_pages_escape_untrusted_strings(app: Any, night: Night) -> None:
    with signed_in(app, night, *Permission) as ann:
        for path in (
            "/causes",
            "/dead-letters?job=billing.import_csv",
            f"/dead-letters/{night.letters['import'][0]}",
        ):
            shown = ann.get(path)
            assert SCRIPT not in shown.text, path
            assert "&lt;script&gt;document.title" in shown.text, path
        for text in (SCRIPT, '" onfocus="x', "'", "\x00", "\ud800".encode("utf-8", "surrogatepass")):
            answer = ann.get("/causes", params={"q": text, "job": text, "since": text, "reason": text})
            assert answer.status_code in (200, 422), answer.text
            assert SCRIPT not in answer.text
            assert 'onfocus="x' not in answer.text.replace("&#34;", "'")
