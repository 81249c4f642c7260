"""A cause's messages are counted in a bounded sample of what the viewer may read, and select their dead letters."""

import json
import random
import string
from contextlib import closing

import pytest

from harness.failures.failure import Reason
from harness.ops.access.identity import Permission
from harness.ops.letters.bulk import drive
from harness.ops.letters.causes import CauseReader, count_causes
from harness.ops.letters.messages import SAMPLE, CauseMessages
from tests.ops.cli.conftest import Shell
from tests.ops.console.conftest import EVERYTHING
from tests.ops.console.one_cause import fail
from tests.ops.console.scenes import read_page
from tests.rigs.dead_letters import SERVICE

VIEW, PAYLOAD = Permission.view, Permission.view_payload
RETRY = "UPDATE core.inbox SET attempts = 1, failures = :failures WHERE tenant IS NOT DISTINCT FROM :tenant"


def summarize(reader):
    return CauseMessages(reader).summarize(CauseReader(reader).get(1))


def count_messages(reader):
    return {each.message: each.count for each in summarize(reader).common}


def hide_secret_tenant(session, jobs):
    return {job.id: 3 if job.tenant == "secret" else 0 for job in jobs}


@pytest.fixture
def shell(place):
    with closing(Shell(place.url)) as made:
        yield made


def test_large_cause_is_sampled_across_its_history(console, place):
    fail(place, 600, "HTTP 401 for order $")
    fail(place, 1100, "HTTP 503 for order $")
    summary = summarize(console.reader(*EVERYTHING))
    assert (summary.is_sample, summary.counted) == (True, SAMPLE)
    assert [(each.message, round(each.count / SAMPLE, 2)) for each in summary.common] == [
        ("HTTP 503 for order …", 0.65),
        ("HTTP 401 for order …", 0.35),
    ]
    client = console.client(*EVERYTHING)
    assert f"Counted in a sample of {SAMPLE} dead letters" in read_page(client, "/causes/1")
    assert "several different messages" in read_page(client, "/")


def test_cause_is_named_after_a_message_that_is_still_pending(console, place, shell):
    fail(place, 1, "HTTP 403", "b")
    fail(place, 2, "HTTP 401 with dummy-pass", "a", password="dummy-pass")
    fail(place, 1, "HTTP 503", "b")
    shell("dead-letters", "replay", "--error", "HTTP 503", "--yes")

    def read(*options):
        return json.loads(shell("dead-letters", "causes", "--json", *options).stdout)[0]["message"]

    assert (read(), read("--tenant", "b")) == ("HTTP 401 with **********", "HTTP 403")
    assert "pay: HttpError: HTTP 401" in read_page(console.client(*EVERYTHING), "/")
    assert "pay: HttpError: HTTP 403" in read_page(console.client(VIEW, PAYLOAD, tenants={"b"}), "/")
    assert "HTTP 40" not in read_page(console.client(VIEW, Permission.platform), "/")


def test_messages_that_differ_only_in_an_id_are_one(console, place):
    fail(place, 30, "Order $ was not found")
    assert count_messages(console.reader(*EVERYTHING)) == {"Order … was not found": 30}
    assert "several different messages" not in read_page(console.client(*EVERYTHING), "/")


def test_confirmation_tells_status_codes_apart(console, place):
    fail(place, 11, "HTTP 503 for order 100$")
    fail(place, 6, "HTTP 401 for order 200$")
    groups = console.reader(*EVERYTHING).letters.distinct_errors(range(1, 18))
    assert [(each.message[:8], each.count) for each in groups] == [("HTTP 503", 11), ("HTTP 401", 6)]


def test_confirmation_keeps_statuses_apart_beside_long_random_ids(console, place):
    for number in range(30):
        key = "".join(random.Random(number).choices(string.ascii_letters + string.digits, k=24))
        fail(place, 1, f"HTTP {503 if number < 20 else 401}: no such customer cus_7{key}")
    groups = console.reader(*EVERYTHING).letters.distinct_errors(range(1, 31))
    assert [(each.message[:8], each.count) for each in groups] == [("HTTP 503", 20), ("HTTP 401", 10)]


def test_tenants_and_clearance_apply_before_counting(start, place):
    console = start(levels=hide_secret_tenant)
    fail(place, 3, "HTTP 503", "a")
    fail(place, 4, "HTTP 401", "secret")
    fail(place, SAMPLE + 100, "HTTP 503", "b")
    for viewer in ({"tenants": {"a"}}, {"tenants": {"a", "secret"}, "clearance": 0}):
        summary = summarize(console.reader(VIEW, PAYLOAD, **viewer))
        assert ([each.count for each in summary.common], summary.counted, summary.is_sample) == ([3], 3, False)
        assert "several different" not in read_page(console.client(VIEW, PAYLOAD, **viewer), "/")
    assert count_messages(console.reader(VIEW, PAYLOAD, tenants={"a", "secret"})) == {"HTTP 401": 4, "HTTP 503": 3}
    assert count_messages(console.reader(VIEW, tenants={"a", "secret"})) == {}


def test_secrets_are_masked_in_messages_and_their_links(console, place):
    for secret in ("dummy-first", "dummy-second"):
        fail(place, 2, f"<b>login</b> with {secret} was refused & logged", password=secret)
    fail(place, 2, "no answer")
    [masked, _] = summarize(console.reader(*EVERYTHING)).common
    assert (masked.count, masked.search, masked.is_exclusive) == (4, " was refused & logged", True)
    page = console.client(*EVERYTHING).get("/causes/1").text
    assert ("dummy-" in page, "<b>login" in page, "refused%20%26%20logged" in page) == (False, False, True)


def test_link_that_also_finds_other_messages_says_so(console, place):
    fail(place, 3, "Timeout")
    fail(place, 2, "Timeout while reading")
    assert "Timeout The link also finds other messages. 3" in read_page(console.client(*EVERYTHING), "/causes/1")


def test_link_that_matches_the_class_of_the_error_says_so(console, place):
    fail(place, 3, "error")  # of the class HttpError
    fail(place, 2, "no answer")
    client = console.client(*EVERYTHING)
    assert "5 dead letters with this cause" in read_page(client, "/dead-letters?cause=1&q=error")
    assert "error The link also finds other messages. 3" in read_page(client, "/causes/1")


def test_bulk_action_from_a_link_keeps_to_its_cause(console, place):
    fail(place, 2, "no answer")
    place.dead("other cause")
    form = {"act": "discard-all", "seen": "2", "number": "2", "reason": "x", "at": "2100-01-01T00:00:00+00:00"}
    client = console.client(*EVERYTHING)
    assert client.post("/dead-letters?cause=1&q=no+answer", data=form).status_code == 303
    assert place.run("SELECT letter_id FROM core.bulk_dead_letters ORDER BY 1") == [(1,), (2,)]
    assert [client.get(f"/dead-letters?cause={cause}").status_code for cause in ("x", 9)] == [422, 404]


@pytest.mark.parametrize("verb", [("list",), ("replay", "--dry-run"), ("discard", "--dry-run", "--note", "x")])
def test_error_option_matches_a_masked_value_only_with_reveal(place, shell, verb):
    fail(place, 2, "HTTP 401 with dummy-pass", password="dummy-pass")
    fail(place, 3, "HTTP 503: 100% of_it")

    def count(*options):
        found = json.loads(shell("dead-letters", *verb, "--json", "--error", *options, code=None).stdout)
        return found.get("total", found.get("matched"))

    reveals = "SELECT count(*) FROM core.audit_log WHERE action = 'revealed'"
    assert [count(words) for words in ("httperror: http 401", "0% of_", "HTTP", "HTTP_", "dummy-p")] == [2, 3, 5, 0, 0]
    assert place.one(reveals) == 0
    assert (count("dummy-p", "--reveal"), place.one(reveals)) == (2, 1)
    assert "must be a non-empty string" in shell("dead-letters", *verb, "--error", "", code=2).stderr


def replay_and_fail(console, place, *tenants):
    """Replay one job of each tenant. Its next attempt fails with the tenant's name, later for each."""
    ids = [place.dead(f"job-{tenant}", tenant=tenant) for tenant in tenants]
    console.reader(*EVERYTHING).review.replay_many(ids)
    for minute, tenant in enumerate(tenants):
        failure = {"kind": "transient", "error_type": "Down", "message": tenant, "at": f"2026-01-01T10:0{minute}"}
        place.run(RETRY, failures=json.dumps([failure]), tenant=tenant)
    count_causes(place.database, place.store, SERVICE)


def test_retries_count_only_what_the_viewer_may_see(start, place):
    console = start(levels=hide_secret_tenant)
    replay_and_fail(console, place, "a", "b", "secret")

    def read(*permissions, query="", **viewer):
        retries = console.client(*permissions, **viewer).get(f"/api/v1/causes{query}").json()[0]["retries"]
        return retries["count"], retries["error_message"]

    assert read(*EVERYTHING) == (3, "secret")
    assert read(*EVERYTHING, query="?tenant=a") == read(VIEW, PAYLOAD, tenants={"a"}) == (1, "a")
    assert read(*EVERYTHING, clearance=0) == (2, "b")
    assert read(VIEW, Permission.platform) == (3, None)


def test_replay_that_is_only_postponed_has_not_failed_again(console, place):
    replay_and_fail(console, place, "a", "b")
    place.run(RETRY, failures=json.dumps([{"kind": "not_ready", "error_type": "NotReady"}]), tenant="b")
    assert console.client(*EVERYTHING).get("/api/v1/bulk/1").json()["retrying"] == 1


def test_pause_stays_during_a_bulk_replay(console, place):
    for number in range(12):
        place.dead(f"job-{number}")
    count_causes(place.database, place.store, SERVICE)
    place.run("UPDATE core.cause_tenants SET died_at = died_at - interval '1 hour'")
    client = console.client(*EVERYTHING)
    assert client.post("/causes/1", data={"act": "replay", "seen": "12", "rate": "1"}).status_code == 303
    assert "Pause the job" in read_page(client, "/causes/1?act=1")
    drive(place.database, place.store, SERVICE, place.events)
    count_causes(place.database, place.store, SERVICE)
    assert "Pause the job" in read_page(client, "/causes/1")


@pytest.mark.parametrize(
    ("page", "form"), [("/dead-letters/1", {"act": "replay"}), ("/dead-letters", {"act": "replay-chosen", "id": "1"})]
)
def test_advice_names_the_field_that_changes_the_queue(console, place, page, form):
    place.dead("job", reason=Reason.unknown_task)
    count_causes(place.database, place.store, SERVICE)
    client = console.client(*EVERYTHING)
    for shown in (read_page(client, path) for path in (page, "/causes/1", "/")):
        assert ("replay with the field “To queue”" in shown, "--to-queue" in shown) == (True, False)
    assert "replay with to_queue" in client.get("/api/v1/dead-letters/1").json()["advice"]["do"]
    assert 'href="/dead-letters?cause=1">Replay to another queue' in client.get("/causes/1").text
    assert 'name="to_queue"' in client.get(page).text
    form = form | {"to_queue": "new"}
    assert console.client(*EVERYTHING - {Permission.edit}).post(page, data=form).status_code == 403
    assert client.post(page, data=form).status_code == 303
    assert place.waiting("job").message.queue == "new"


def test_waiting_replay_names_the_command_that_moves_it(console, place):
    place.dead("job", reason=Reason.unknown_task)
    client = console.client(*EVERYTHING)
    assert client.post("/dead-letters/1", data={"act": "replay", "to_queue": "mistyped"}).status_code == 303
    shown = read_page(client, "/dead-letters/1")
    assert ("replay with --to-queue on the command line" in shown, "To queue" in shown) == (True, False)
