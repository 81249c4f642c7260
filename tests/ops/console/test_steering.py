"""Pausing, resuming and rescheduling are limited to the caller's tenants."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from harness.brokers.messages import ORDERING_KEY, PAUSED, TENANT, BrokerMessage
from harness.ops.access.identity import Permission
from harness.worker.pauses import KnownPauses
from harness.worker.sidecars.queries import RoleLeases
from tests.ops.console.conftest import EVERYTHING, Console
from tests.ops.jobs.relaying import send as relay
from tests.rigs.dead_letters import SERVICE, Place, message

API = "/api/v1"
MAY = (Permission.view, Permission.steer)


def wait(place: Place, job_id: str, tenant: str, key: str | None = None) -> None:
    place.wait(job_id)
    change = (
        "UPDATE core.inbox SET tenant = :t, ordering_key = :k, available_at = now() + interval '1 h' WHERE job_id = :j"
    )
    place.run(change, t=tenant, k=key, j=job_id)


def test_rescheduling_is_tenant_scoped(console: Console, place: Place) -> None:
    wait(place, "a", "A")
    wait(place, "b", "B")
    client = console.client(*MAY, tenants={"A"}, name="kim")

    def send(path: str, **body: Any) -> tuple[int, Any]:
        got = client.post(f"{API}/inbox/{path}", json=body)
        return got.status_code, got.json().get("job_ids")

    assert send("postpone", job_id="a", seconds=7200) == (200, ["a"])
    assert place.one("SELECT available_at > now() + interval '119 min' FROM core.inbox WHERE job_id = 'a'")
    assert send("run-now", job_id="a") == (200, ["a"])
    assert place.one("SELECT available_at <= now() FROM core.inbox WHERE job_id = 'a'")
    assert send("cancel", job_id="a")[0] == 422
    assert send("cancel", job_id="a", note="not needed") == (200, ["a"])
    for path, more in (("postpone", {"seconds": 5}), ("run-now", {}), ("cancel", {"note": "x"})):
        assert send(path, job_id="b", **more) == send(path, job_id="nobody", **more) == (404, None), path
    assert place.one("SELECT count(*) FROM core.inbox") == 1


def test_idempotent_response_commits_with_action(console: Console, place: Place) -> None:
    """If the response cannot be stored, the action rolls back. A repeated request gets the stored response."""
    wait(place, "a", "A")
    client = console.client(*MAY, Permission.platform, tenants={"A"}, name="kim")
    acts = {
        "inbox/postpone": {"job_id": "a", "seconds": 7200},
        "inbox/run-now": {"job_id": "a"},
        "pauses": {"what": "tenant", "name": "A", "note": "provider is down"},
        "pauses/resume": {"what": "tenant", "name": "A"},
        "inbox/cancel": {"job_id": "a", "note": "not needed"},
    }
    state = """
        SELECT (SELECT count(*) FROM core.audit_log), (SELECT count(*) FROM core.pauses WHERE released_at > now()),
            (SELECT array_agg(available_at) FROM core.inbox)"""
    for path, body in acts.items():
        url, key = f"{API}/{path}", {"Idempotency-Key": path}
        place.run("ALTER TABLE core.console_requests ADD CONSTRAINT full_disk CHECK (false) NOT VALID")
        before = place.run(state)
        assert client.post(url, json=body, headers=key).status_code == 500, path
        assert place.run(state) == before, path
        place.run("ALTER TABLE core.console_requests DROP CONSTRAINT full_disk")
        first = client.post(url, json=body, headers=key)
        assert first.status_code == 200, first.text
        before = place.run(state)
        again = client.post(url, json=body, headers=key)
        assert (again.status_code, again.json(), place.run(state)) == (200, first.json(), before), path


def test_cross_tenant_pause_requires_platform(console: Console, place: Place) -> None:
    wait(place, "a", "A", "mine")
    wait(place, "b", "A", "shared")
    wait(place, "c", "B", "shared")
    kim, root = console.client(*MAY, tenants={"A"}, name="kim"), console.client(*EVERYTHING, name="root")

    def pause(client: Any, what: str, name: str) -> int:
        body = {"what": what, "name": name, "note": "provider is down"}
        return int(client.post(f"{API}/pauses", json=body).status_code)

    codes = {(what, name): pause(kim, what, name) for what, name in (
        ("job", "pay"), ("queue", "payments"), ("tenant", "A"), ("tenant", "B"), ("key", "mine"), ("key", "shared"),
    )}  # fmt: skip
    assert codes == {
        ("job", "pay"): 403, ("queue", "payments"): 403, ("tenant", "A"): 200, ("tenant", "B"): 404,
        ("key", "mine"): 200, ("key", "shared"): 404,
    }  # fmt: skip
    assert [pause(root, what, name) for what, name in (("job", "pay"), ("tenant", "B"))] == [200, 200]
    assert [each["name"] for each in kim.get(f"{API}/pauses").json()] == ["A", "mine", "pay"]
    assert len(root.get(f"{API}/pauses").json()) == 4
    key = {"Idempotency-Key": "k"}
    for _ in range(2):
        ended = kim.post(f"{API}/pauses/resume", json={"what": "tenant", "name": "A"}, headers=key)
        assert (ended.status_code, ended.json()["actor"]) == (200, "kim")
    assert kim.post(f"{API}/pauses/resume", json={"what": "tenant", "name": "A"}).status_code == 409


def test_key_pause_does_not_hold_another_tenants_jobs(console, place):
    wait(place, "a", "A", "order-7")
    a, b = (console.client(*MAY, tenants={tenant}) for tenant in "AB")
    key = {"what": "KEY", "name": "order-7", "note": "x"}
    assert a.post(f"{API}/pauses", json=key).json()["tenant"] == "A"
    wait(place, "b", "B", "order-7")
    place.run("UPDATE core.inbox SET available_at = now()")
    assert relay(place) == ["b"]
    worker = KnownPauses()
    with place.database.begin() as session:
        worker.update(RoleLeases(place.store, SERVICE).read(session, "worker").pauses)
    for tenant in "AB":
        received = BrokerMessage(replace(message("c"), headers={ORDERING_KEY: "order-7", TENANT: tenant}), False)
        assert (PAUSED in worker.marked(received).marks) == (tenant == "A")
    assert b.get(f"{API}/pauses").json() == []
    assert [client.post(f"{API}/pauses/resume", json=key).status_code for client in (b, a)] == [409, 200]
    assert relay(place) == ["a"]
    assert console.client(*EVERYTHING).post(f"{API}/pauses", json=key).json()["tenant"] is None
    assert a.post(f"{API}/pauses/resume", json=key).status_code == 409


def test_postponing_to_the_past_is_rejected(console, place):
    wait(place, "a", "A")
    body = {"job_id": "a", "until": "2020-01-02 18:00 UTC"}
    assert console.client(*EVERYTHING).post(f"{API}/inbox/postpone", json=body).status_code == 409
    assert place.one("SELECT available_at > now() FROM core.inbox")
