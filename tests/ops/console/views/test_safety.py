"""Actions change only what the operator has seen, and pages claim only what they have checked."""

from datetime import UTC, datetime
from operator import attrgetter

import pytest

from harness.failures.failure import classify
from harness.ops.access import scope
from harness.ops.access.identity import Identity, Permission
from harness.ops.admin import Admin
from harness.ops.audit.seals import seal
from harness.ops.console.views import inbox, system
from harness.ops.errors import Forbidden
from harness.ops.letters import reading as letters
from harness.ops.letters.causes import count_causes
from harness.store.dead_letter_search import Filter
from harness.worker.reporting.queues import QueueStats
from tests.rigs.dead_letters import SERVICE, arrival

API = "/api/v1"
HANDLER = """
def fail(text):
    raise ValueError(text)

def handle(case, account):
    if case == 0:
        raise ValueError(
            f"ledger {account} is locked"
        )
    if case == 1:
        raise ValueError(
            f"test account {account}, safe to drop"
        )
    if case == 2:
        fail("closed")
    if case == 3:
        fail("frozen")
    if case > 5:
        try:
            int(account) if case == 6 else {}[account]
        except Exception as error:
            raise ValueError(str(error)) from error
    if case == 4:
        raise ValueError(account)
    raise ValueError(account)
"""


def fingerprints(source, account):
    module, found = {}, []
    exec(compile(source, "/srv/tasks.py", "exec"), module)
    for case in range(8):
        with pytest.raises(ValueError, match=r".") as raised:
            module["handle"](case, account)
        found.append(classify(raised.value).fingerprint)
    return found


def test_fingerprint_separates_raise_statements_and_survives_moved_lines():
    moved = "\n\n" + HANDLER.replace("    if case == 0", "    unrelated = str(case)\n    if case == 0")
    assert len(set(fingerprints(HANDLER, "a-1"))) == 8
    assert fingerprints(moved.replace("(\n            f", "(f"), "other") == fingerprints(HANDLER, "a-1")


def test_bulk_confirmation_lists_distinct_errors(console, place):
    for number in range(4):
        place.dead(f"j{number}")
    place.run("UPDATE core.dead_letters SET error_message = 'ledger ' || id || ' is locked'")
    place.run("UPDATE core.dead_letters SET error_message = 'safe to drop' WHERE id = 4")
    count_causes(place.database, place.store, SERVICE)
    groups = console.reader(*Permission).letters.distinct_errors([1, 2, 3, 4])
    assert [(each.message, each.count) for each in groups] == [("ledger 3 is locked", 3), ("safe to drop", 1)]
    page = console.client(*Permission).get("/causes/1?do=discard").text
    assert all(
        text in page for text in ("Different errors", "ledger 3 is locked", "<code>Timeout</code>", "Traceback …")
    )


def test_bulk_action_rejects_a_selection_that_the_caller_has_not_seen(console, place):
    place.dead("real-order")
    wanted, client = place.dead("test-order"), console.client(*Permission)
    body = {"action": "discard", "expect": 1, "note": "x"}
    for query, status in {
        "job-id=test-order": 422,
        "error=": 422,
        "job_id=test-order&job_id=real-order": 422,
        "task=pay": 409,
        "job_id=real-order&status=discarded": 409,
    }.items():
        assert client.post(f"{API}/dead-letters/bulk?{query}", json=body).status_code == status, query
    form = {"act": "discard-all", "seen": 1, "reason": "x", "at": datetime.now(UTC).isoformat()}
    for query, status in {
        "jobs=pay": 422,
        "reason=exausted": 422,
        "since=today": 422,
        "since=1M": 422,
        "job=pay": 409,
    }.items():
        assert client.post(f"/dead-letters?{query}", data=form).status_code == status, query
    key = {"Idempotency-Key": "k"}
    for job_id, status in (("test-order", 202), ("real-order", 422)):
        url = f"{API}/dead-letters/bulk?job_id={job_id}&reason=EXHAUSTED"
        assert client.post(url, json=body, headers=key).status_code == status
    assert place.one("SELECT letter_id FROM core.bulk_dead_letters") == wanted


def test_every_mutating_route_rejects_unknown_parameters(console):
    client = console.client(*Permission)
    for path, methods in console.app.openapi()["paths"].items():
        if "post" in methods:
            response = client.post(path.format(dead_letter_id=1, act_id=1) + "?dry_run=1", json={})
            assert "Unknown query parameter 'dry_run'" in response.json()["detail"], path


def test_console_serves_its_schema_without_fastapis_pages(console):
    """Those pages load scripts from other sites."""
    client = console.client(*Permission)
    assert [client.get(path).status_code for path in (f"{API}/openapi.json", "/docs", "/redoc")] == [200, 404, 404]


def test_rejected_audit_entry_returns_503_and_changes_nothing(console, place):
    place.dead("a")
    place.wait("b")
    count_causes(place.database, place.store, SERVICE)
    client = console.client(*Permission)
    place.run("ALTER TABLE core.audit_log ADD CHECK (false) NOT VALID")
    for path, body in {
        "dead-letters/1/replay": {},
        "dead-letters/1/discard": {},
        "dead-letters/1/edit-and-replay": {"arguments": {"account": 1}},
        "dead-letters/bulk": {"action": "retry", "expect": 1},
        "inbox/cancel": {"job_id": "b"},
        "inbox/postpone": {"job_id": "b", "seconds": "1h 30m"},
        "pauses": {"what": "job", "name": "pay", "until": "2999-01-02 18:00 UTC"},
    }.items():
        assert client.post(f"{API}/{path}", json=body | {"note": "x"}).status_code == 503, path
    for path, action in (("/dead-letters", "discard-chosen"), ("/causes/1", "mute")):
        assert client.post(path, data={"act": action, "id": 1, "reason": "x"}).status_code == 503, path
    assert client.get(f"{API}/dead-letters").status_code == 503
    assert place.one("SELECT status FROM core.dead_letters") == "pending_review"


def test_visible_rows_behind_hidden_ones_are_reachable(start, place, monkeypatch):
    monkeypatch.setattr(letters, "MAX_COUNT", 3)
    monkeypatch.setattr(scope, "BATCH", 2)
    console = start(levels=lambda session, jobs: {job.id: 0 if "public" in job.job_id else 3 for job in jobs})
    visible = place.dead("public")
    for number in range(7):
        place.dead(f"dead-{number}")
        place.wait(f"waiting-{number}")
    place.wait("also-public")
    client = console.client(*Permission, clearance=0)
    assert [row["id"] for row in client.get(f"{API}/dead-letters").json()["rows"]] == [visible]
    assert [row["job_id"] for row in client.get(f"{API}/inbox").json()] == ["also-public"]
    monkeypatch.setattr(letters, "SKIP_TIMEOUT", 0.0)
    assert 'rel="next"' in client.get("/dead-letters").text
    pages = [client.get(f"{API}/dead-letters").json()]
    while pages[-1]["older"]:
        pages.append(client.get(f"{API}/dead-letters?before={pages[-1]['older']}").json())
    assert [len(page["rows"]) for page in pages] == [0, 0, 1]


def test_overview_gives_no_all_clear_for_hidden_or_muted_dead_letters(console, place):
    place.dead("a")
    count_causes(place.database, place.store, SERVICE)
    assert "No access to any tenant" in console.client(Permission.view, tenants=set()).get("/").text
    assert "Jobs without a tenant are hidden" in console.client(Permission.view).get("/").text
    client = console.client(*Permission)
    client.post("/causes/1", data={"act": "mute", "reason": "known"})
    assert "Muted causes have 1 open dead letter" in client.get("/").text


def test_audit_page_states_how_much_it_verified(console, place, monkeypatch):
    monkeypatch.setattr(system, "MAX_COUNT", 2)
    letter, client = place.dead("a"), console.client(*Permission)
    for _ in range(3):
        client.get(f"{API}/dead-letters/{letter}")
    seal(place.database, place.store)
    assert "The newest 2 sealed entries verified. Older entries were not checked." in client.get("/audit").text


def test_search_finds_id_prefixes_and_argument_values(console, place):
    place.dead("order-1", tenant="acme")
    place.dead("order-2", tenant="globex")
    client = console.client(Permission.view, Permission.view_payload, tenants={"acme"})
    for words in ("ord", "7", "account=7"):
        page = client.get("/jobs", params={"id": words}).text
        assert ("order-1" in page, "order-2" in page) == (True, False), words
        assert console.client(Permission.view).get("/jobs", params={"id": words}).status_code == 404
    for words in ("%", "o_der", "8", "\\", "points=7", "a=1e999", 'a="\\u0000"'):
        assert client.get("/jobs", params={"id": words}).status_code == 404, words


def test_overview_shows_pauses_and_queues_without_a_worker(console, monkeypatch):
    monkeypatch.setattr("harness.ops.jobs.system.measure_queues", lambda *_: [QueueStats("payments", 40)])
    client = console.client(*Permission)
    for tenant in ("acme", "globex"):
        client.post(f"{API}/pauses", json={"what": "tenant", "name": tenant, "note": "x"})
    page = client.get("/").text
    assert "2 active pauses" in page
    assert "consumes the queue payments" in page
    assert "paused tenant acme" in client.get("/audit").text


def test_service_wide_operations_require_platform_and_are_audited(console, place):
    operator = Identity("ops", frozenset(Permission) - {Permission.platform}, None)
    calls = {"alerting.find": (), "alerting.mute": ((), "x", 60), "tokens.create": ("ci", ["view"], None)}
    calls |= {
        "tokens.revoke": ([1],),
        "audit_log.erase": ([], "x"),
        "letters.matching_ids": (Filter(),),
        "audit_log.get": (1,),
    }
    for name, arguments in calls.items():
        with pytest.raises(Forbidden):
            attrgetter(name)(Admin(console.harness, operator))(*arguments)
        attrgetter(name)(Admin(console.harness, Identity.superuser("root")))(*arguments)
    actions = place.one("SELECT array_agg(action ORDER BY id) FROM core.audit_log")
    assert actions == ["muted", "token_created", "token_revoked"]


def test_cause_list_gives_no_all_clear_for_muted_dead_letters(console, place):
    place.dead("a")
    count_causes(place.database, place.store, SERVICE)
    client = console.client(*Permission)
    client.post("/causes/1", data={"act": "mute", "reason": "known"})
    for path in ("/causes", "/causes?job=pay"):
        page = client.get(path).text
        assert "No dead letter" not in page
        assert "Only muted causes" in page


def test_blocked_key_is_shown_behind_keys_without_waiting_jobs(console, place, monkeypatch):
    monkeypatch.setattr(inbox, "ROWS", 1)
    for key in ("idle", "busy"):
        place.run(
            "INSERT INTO core.order_places (letter_id, service, ordering_key, xid, sequence, blocks) "
            "VALUES (:id, :service, :key, '1', 1, true)",
            id=place.dead(key, ordering_key=key),
            service=SERVICE,
            key=key,
        )
    with place.database.begin() as session:
        place.store.inbox.add(session, arrival("next", ordering_key="busy", sequence=2), fresh=True)
    assert "1 blocked ordering key" in console.client(*Permission).get("/inbox").text


@pytest.mark.slow
def test_retrying_job_is_listed_behind_a_backlog(console, place):
    with place.database.begin() as session:
        for number in range(letters.MAX_COUNT):
            place.store.inbox.add(session, arrival(f"due-{number}"), fresh=True)
        place.store.inbox.add(session, arrival("second-try"), fresh=True, delay=3600, attempts=1)
    page = console.client(*Permission).get("/inbox?for=attempt").text
    assert ("second-try" in page, "due-1" in page) == (True, False)


def test_search_finds_a_value_that_contains_an_equals_sign(console, place):
    place.dead("order-1")
    place.run("UPDATE core.dead_letters SET payload = :payload", payload='{"args": ["YWJjZA=="], "kwargs": {}}')
    assert "order-1" in console.client(*Permission).get("/jobs", params={"id": "YWJjZA=="}).text


def test_audit_page_accepts_an_action_in_any_case(console, place):
    client = console.client(*Permission)
    client.get(f"{API}/dead-letters/{place.dead('a')}")
    assert "viewed dead letter 1" in client.get("/audit?what=VIEWED").text


def test_idempotent_response_is_not_shared_between_tenants(console, place):
    url = f"{API}/dead-letters/{place.dead('acme-order', tenant='acme')}/edit-and-replay"
    request = {"json": {"arguments": {"account": 1}, "note": "x"}, "headers": {"Idempotency-Key": "1"}}
    permissions = set(Permission) - {Permission.platform}
    for tenant, status in (("acme", 202), ("globex", 422), ("acme", 202)):
        assert console.client(*permissions, name="ci", tenants={tenant}).post(url, **request).status_code == status
