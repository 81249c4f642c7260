"""Check that no request to the console reads or changes another tenant's data."""

import itertools
import random
import re
from datetime import UTC, datetime

from harness.ops.access.identity import Permission
from harness.ops.console.pages import PAGES
from harness.ops.console.views.forms import HANDLERS
from harness.ops.letters.bulk import drive
from harness.ops.letters.causes import count_causes
from harness.outcomes.state import STATES
from harness.store.monitoring.activity import Activity
from tests.features.history.sample import record, run
from tests.rigs.dead_letters import SERVICE, arrival, message

#: Occurs in all of globex's content, and in no request.
CANARY = "canary"
GROUPS = {
    "acme": {"permissions": [each for each in Permission if each != "platform"], "tenants": ["acme"]},
    "globex": {"permissions": [each for each in Permission if each != "platform"], "tenants": ["globex"]},
    "viewers": {"permissions": ["view"], "tenants": None},
    "platform": {"permissions": ["view", "platform"]},
}
MEMBERSHIPS = ("acme", "acme,viewers", "acme,platform")
GLOBEX = """
    SELECT to_jsonb(d) FROM core.dead_letters d WHERE tenant = 'globex'
    UNION ALL SELECT to_jsonb(i) FROM core.inbox i WHERE tenant = 'globex'
    UNION ALL SELECT to_jsonb(f) FROM core.processed_jobs f WHERE consumer = 'billing/ship' OR job_id LIKE 'g-%'
    UNION ALL SELECT to_jsonb(p) FROM core.pauses p WHERE name NOT LIKE '%acme'
    UNION ALL SELECT to_jsonb(o) FROM core.job_outcomes o WHERE task = 'ship'
    UNION ALL SELECT to_jsonb(action) FROM core.audit_log WHERE action = 'terminated'
    UNION ALL SELECT to_jsonb(o) FROM core.limit_overrides o
    UNION ALL SELECT to_jsonb(state) FROM core.bulk_acts WHERE id = 1
    UNION ALL SELECT to_jsonb(muted_until) FROM core.causes WHERE muted_until IS NOT NULL
    ORDER BY 1"""


def member(console, groups):
    """Both tenants' operators have the same name, which must not give one access to the other's operations."""
    return console.browser(client=("127.0.0.1", 1), headers={"X-Forwarded-User": "ops", "X-Forwarded-Groups": groups})


def wait(place, job_id, task, tenant, **arguments):
    sent = message(job_id, task, **arguments)
    with place.database.begin() as session:
        row = arrival(job_id, task, tenant=tenant, ordering_key="shared", message=sent)
        place.store.inbox.add(session, row, fresh=True, delay=3600)


def build(start, place):
    """Give two tenants one cause, one ordering key and one job ID. Dead letters 1 and 2 are globex's."""
    console = start(console_proxies=("127.0.0.1",), console_groups=GROUPS, history=True)
    theirs = {"tenant": "globex", "arguments": {"account": 7, "note": CANARY}, "result": CANARY, "root_id": "a-0"}
    runs = [run(job_id, **theirs) for job_id in ("order-7", f"g-{CANARY}-1")]
    record(place.database, [*runs, *(run(job_id, tenant="acme", root_id="a-0") for job_id in ("order-7", "a-0"))])
    for number in (1, 2):
        place.dead(f"g-{CANARY}-{number}", tenant="globex", message=message("g", account=CANARY), correlation_id="c")
    place.run(
        "UPDATE core.dead_letters SET error_message = :c, traceback = :c, "
        "payload = jsonb_set(payload, '{kwargs,note}', to_jsonb(CAST(:c AS text)))",
        c=CANARY,
    )
    place.dead("a-0", tenant="acme", correlation_id="c")
    wait(place, "order-7", "ship", "globex", note=CANARY)
    wait(place, "order-7", "pay", "acme", account=1)
    running = [{"job_id": f"r-{CANARY}", "task": "ship", "tenant": "globex", "started": 0}]
    running += [{"job_id": "order-7", "task": "celery.backend_cleanup", "tenant": "globex", "started": 0}]
    status = {"run": "r", "name": "w", "completed": 0, "retried": 0, "busy": 2, "concurrency": 2, "queues": {}}
    with place.database.begin() as session:
        Activity("core").report(session, SERVICE, status | {"running": running})
    place.run(f"INSERT INTO core.limit_overrides VALUES ('billing', 'pay:{CANARY}', 'root', '{CANARY}', 1)")
    count_causes(place.database, place.store, SERVICE)
    globex = member(console, "globex")
    assert globex.post("/causes/1", data={"act": "note", "reason": CANARY}).status_code == 303
    assert globex.post("/api/v1/pauses", json={"what": "tenant", "name": "globex", "note": "x"}).status_code == 200
    assert globex.post("/api/v1/dead-letters/bulk", json={"action": "replay", "expect": 2}).status_code == 202
    place.run("UPDATE core.bulk_acts SET leased_until = now() + interval '1 day'")
    return console


def generate_requests(console, chance):
    """Yield one request for every route, page and form, aimed at either tenant's objects."""
    pick = chance.choice
    spec = console.app.openapi()

    def fill(path):
        path = path.replace("{job_id}", "order-7").replace("{sha256}", "0" * 64)
        return re.sub(r"\{.*?\}", "1" if "/causes" in path else pick("1123"), path)

    def target():
        return pick(
            [("tenant", "globex"), ("tenant", "acme"), ("key", "shared"), ("job", "pay"), ("queue", "payments")]
        )

    for path, methods in spec["paths"].items():
        for method, operation in methods.items():
            what, name = target()
            values = {"note": "x", "job_id": "order-7", "seconds": 5, "what": what, "name": name, "rate": 100}
            values |= {"arguments": {"account": 2}, "action": pick(["replay", "discard"]), "expect": pick([1, 2, 3])}
            values |= {"task": pick([None, "ship"]), "ids": pick([None, [1], [1, 2]]), "limit": pick([None, 1])}
            if path.endswith("/inbox/bulk"):
                values |= pick([{"action": "run-now", "seconds": None}, {"action": "postpone"}])
            model = re.search(r"schemas/(\w+)", str(operation.get("requestBody")))
            fields = spec["components"]["schemas"][model[1]]["properties"] if model else {}
            query = dict([pick([("tenant", "globex"), ("reveal", "true"), ("argument", "account:7"), ("error", "a")])])
            accepted = {each["name"] for each in operation.get("parameters", ())}
            if path.endswith("/running/stack"):
                query = {"job_id": "order-7"}
            body = {name: value for name, value in values.items() if name in fields} or None
            yield method, fill(path), {"json": body, "params": query if query.keys() <= accepted else {}}
    for path in PAGES:
        query = {"id": pick(["order-7", "g-", "7", "a-0"]), "do": pick(["discard", "change"]), "key": "shared"}
        yield "get", fill(path), {"params": query | {"act": 1, "what": pick(["", "viewed"])}}
    for state in ("running", "tasks", *STATES):
        yield "get", "/jobs", {"params": {"state": state, "do": "cancel-all"} | pick([{}, {"tenant": "globex"}])}
    for path, handlers in HANDLERS.items():
        for action in handlers:
            (kind, name), count = target(), pick("1123")
            form = {"act": action, "reason": "x", "kind": kind, "name": name, "id": pick([[1], [1, 3]])}
            form |= {"number": count, "at": datetime.now(UTC).isoformat()}
            form |= {} if path == "/dead-letters/{id}" else {"seen": count}
            query = {"state": "scheduled"} if "-" in action else {"id": "order-7"}
            yield "post", fill(path), {"data": form, "params": query if path == "/jobs" else {}}


def check_isolation(start, place, groups, rounds):
    """Assert the property after each request, and return the number of requests."""
    console, chance, numbers = build(start, place), random.Random(groups), itertools.count(1)
    client, before, sent, accepted = member(console, groups), place.run(GLOBEX), 0, 0
    for _ in range(rounds):
        requests = list(generate_requests(console, chance))
        chance.shuffle(requests)
        for method, path, options in requests:
            response, sent = client.request(method, path, **options), sent + 1
            assert response.status_code < 500, (path, options, response.text)
            assert CANARY not in response.text, (path, options)
            if groups == "acme" and "globex" not in str(options):
                assert "globex" not in response.text, (path, options)
            if method == "post" and response.status_code < 400:
                accepted += 1
                drive(place.database, place.store, SERVICE, place.events)
                if not place.run("SELECT 1 FROM core.dead_letters WHERE tenant = 'acme' AND status = 'pending_review'"):
                    place.dead(f"a-{next(numbers)}", tenant="acme")
                if not place.run("SELECT 1 FROM core.inbox WHERE tenant = 'acme'"):
                    wait(place, f"w-{next(numbers)}", "pay", "acme", account=1)
            assert place.run(GLOBEX) == before, (path, options)
    assert accepted >= 2 * rounds, "acme can act on its own jobs"
    assert "ops: “x”" not in member(console, "globex").get("/causes/1").text
    return sent
