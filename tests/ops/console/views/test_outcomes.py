"""Each action changes in the database what its page says, and each page says what is stored."""

import html
import re
from contextlib import closing
from dataclasses import replace
from uuid import uuid4

import pytest
from celery.schedules import crontab
from sqlalchemy import event
from starlette.applications import Starlette
from starlette.routing import Mount
from starlette.testclient import TestClient

from harness.core.errors import Refused
from harness.ops.access.identity import Permission
from harness.ops.letters import bulk
from harness.ops.letters.bulk_queries import BulkQueries, BulkRequest
from harness.ops.letters.causes import count_causes
from harness.schema.relay_error import PAUSED
from harness.schema.tables import outbox_service
from harness.store.dead_letter_search import Filter
from harness.store.inbox import outside_consumer
from harness.store.ordering import Position
from harness.store.pauses import What
from tests.ops.console.scenes import API, read_page
from tests.rigs.dead_letters import SERVICE, arrival, message
from tests.rigs.waiting_jobs import add, set_aside

QUEUE = "SELECT job_id, available_at FROM core.inbox ORDER BY coalesce(leased_until, available_at), id"


@pytest.fixture
def client(console):
    return console.client(*Permission)


@pytest.fixture
def admin(console):
    return console.reader(*Permission, name="kim")


@pytest.fixture(autouse=True)
def _long_slice(monkeypatch):
    monkeypatch.setattr(bulk, "SLICE", 64.0)


def fail(place, count, prefix="j", **more):
    letters = [place.dead(f"{prefix}{number}", **more) for number in range(count)]
    count_causes(place.database, place.store, SERVICE)
    return letters


def drive(place):
    return bulk.drive(place.database, place.store, SERVICE, place.events)


def end_replays(place, *, succeed):
    for job_id, letter_id in place.run("DELETE FROM core.inbox RETURNING job_id, letter_id"):
        if succeed:
            place.done(job_id)
            key = place.letter(letter_id).key
            with place.database.begin() as session:
                place.store.dead_letters.resolve(session, key, "worker")
        else:
            place.dead(job_id)


def submit(client, url, **form):
    return read_page(client, client.post(url, data=form).headers["location"])


def find_link(client, url, start):
    return html.unescape(re.search(rf'href="({re.escape(start)}[^"]*)"', client.get(url).text)[1])


@pytest.mark.parametrize(
    ("broker", "holder"), [("harness://", "a free worker of queue payments"), ("memory://", "the relay")]
)
def test_run_now_keeps_a_due_jobs_place(console, client, place, broker, holder):
    console.celery.conf.broker_url = broker
    for job_id in "abc":
        add(place, job_id, delay=0)
    before = place.run(QUEUE)
    answer = client.post(f"{API}/inbox/run-now", json={"job_id": "a"}).json()
    assert answer["job_ids"] == ["a"]
    assert f"It is already due, and waiting for {holder}" in answer["warning"]
    told = client.post("/jobs?id=a", data={"act": "now", "task": "pay"}).headers["location"]
    assert "Unchanged. It is already due" in read_page(client, told)
    assert place.run(QUEUE) == before


def test_run_now_keeps_the_place_of_a_row_that_was_set_aside(admin, place):
    add(place, "a", delay=0, change=set_aside("ConnectionError: refused"))
    add(place, "b", delay=0)
    assert admin.steering.run_now(["a"]).changed == ["a"]
    assert [row.job_id for row in place.run(QUEUE)] == ["a", "b"]


@pytest.mark.parametrize("has_row", [True, False])
def test_job_that_was_sent_twice_is_one_job_and_is_cancelled(client, admin, place, has_row):
    if has_row:
        place.wait("j")
    for number in range(2 - has_row):
        copy = arrival(f"row-{number}", message=message("j", account=7))
        copy = replace(copy, service=outbox_service(SERVICE), consumer=outside_consumer(SERVICE, "pay"))
        with place.database.begin() as session:
            place.store.inbox.add(session, copy)
    admin.pausing.pause(What.job, "pay", "bank down")
    place.run(f"UPDATE core.inbox SET {set_aside(PAUSED)}")
    assert not re.search("plain task|tasks use this ID", read_page(client, "/jobs?id=j"))
    assert "Cancelled. The job" in submit(client, "/jobs?id=j", act="cancel", task="pay", reason="twice")
    assert place.run("SELECT job_id, reason FROM core.dead_letters") == [("j", "revoked")]
    assert place.state("j") == "dead"
    assert [each["state"] for each in client.get(f"{API}/jobs/j").json()] == ["dead"]


@pytest.mark.parametrize("limit", [1, 5])
def test_replay_of_a_cause_that_still_fails_stops_at_its_limit(admin, place, limit):
    fail(place, 12)
    act_id = admin.bulk.start(BulkRequest("replay", stop_after=limit), Filter(), expect=12)
    assert [drive(place), drive(place)] == [limit, 0]
    end_replays(place, succeed=False)
    assert (drive(place), admin.bulk.find(act_id)[0].state) == (0, "stopped")
    assert place.one("SELECT sum(replays) FROM core.dead_letters") == limit


def test_replay_doubles_its_jobs_in_flight_while_they_succeed(admin, place):
    fail(place, 15)
    admin.bulk.start(BulkRequest("replay", stop_after=1), Filter(), expect=15)
    for expected in (1, 2, 4, 8):
        assert drive(place) == expected
        end_replays(place, succeed=True)


@pytest.mark.parametrize(("blocks", "sent"), [(True, [1, 1, 1, 0]), (False, [1, 0, 0, 0])])
def test_replay_reaches_the_dead_letter_that_blocks_its_first_jobs(admin, place, blocks, sent):
    for sequence in (2, 3, 1):
        letter = place.dead(f"j{sequence}", ordering_key="k", sequence=sequence)
        with place.database.begin() as session:
            position = Position(SERVICE, "k", sequence)
            place.store.order.keep_position(session, letter, position, blocks=blocks and sequence == 1)
    fail(place, 1, "other")
    admin.bulk.start(BulkRequest("replay", stop_after=1), Filter(), expect=4)
    assert [drive(place) for _ in sent] == sent


def test_replay_reaches_the_job_for_which_an_ordering_key_waits(admin, place):
    for sequence in (1, 2, 3):
        place.dead(f"j{sequence}", ordering_key="k", sequence=sequence)
    fail(place, 2, "other")
    admin.bulk.start(BulkRequest("replay", stop_after=1), Filter(), expect=5)
    assert drive(place) == 1
    place.run("""UPDATE core.inbox SET failures = '[{"kind": "not_ready"}]'""")
    assert [drive(place) for _ in range(4)] == [1, 1, 1, 0]


def test_replay_continues_after_its_jobs_in_flight_were_erased(admin, place):
    fail(place, 1, "a", tenant="acme")
    fail(place, 2, "g", tenant="globex")
    admin.bulk.start(BulkRequest("replay", stop_after=1), Filter(), expect=3)
    assert drive(place) == 1
    admin.erasure.erase("left", tenant="acme", unfinished=True)
    assert [drive(place), drive(place)] == [1, 0]


def test_overview_needs_no_right_to_record_a_replays_outcomes(console, client, admin, place):
    fail(place, 1)
    admin.bulk.start(BulkRequest("replay"), Filter(), expect=1)
    role = f"viewer_{uuid4().hex}"
    place.run(f"CREATE ROLE {role} IN ROLE pg_read_all_data; GRANT INSERT ON core.audit_log TO {role}")
    database = console.app.state.access.database
    database.dispose()
    event.listen(database.engine, "do_connect", lambda *given: given[-1].update(options=f"-c role={role}"))
    try:
        assert "Replaying 1" in read_page(client, "/")
    finally:
        place.run(f"DROP OWNED BY {role}; DROP ROLE {role}")


def test_stale_replay_says_that_the_job_has_failed_again(client, admin, place):
    [letter] = fail(place, 1)
    admin.review.replay(letter)
    end_replays(place, succeed=False)
    refused = client.post(f"/dead-letters/{letter}", data={"act": "replay", "seen": "0"})
    assert "It has failed again. Nothing was done." in refused.text
    assert (place.letter(letter).replays, place.waiting("j0")) == (1, None)


def test_cause_that_is_opened_under_a_tenant_discards_only_that_tenant(client, place):
    fail(place, 2, "a", tenant="acme")
    fail(place, 3, "g", tenant="globex")
    url = find_link(client, "/causes?tenant=acme", "/causes/")
    assert "Discard all 2…" in read_page(client, url)
    form = client.get(f"{url}&do=discard").text.partition('class="confirm open"')[2]
    fields = dict(re.findall(r'type="hidden" name="(seen|newest|stamp)" value="([^"]*)"', form))
    submit(client, re.search('action="([^"]*)"', form)[1], act="discard", number="2", reason="tests", **fields)
    drive(place)
    closed = place.run("SELECT tenant, count(*) FROM core.dead_letters WHERE status = 'discarded' GROUP BY 1")
    assert closed == [("acme", 2)]


def test_filter_form_and_tabs_keep_every_filter(client, place):
    fail(place, 1, correlation_id="order-1", tenant="acme")
    form = client.get("/dead-letters?correlation=order-1").text.partition("data-filters")[2].partition("</form>")[0]
    assert 'name="correlation" value="order-1"' in form
    tabs = client.get("/causes?tenant=acme").text.partition('class="tabs"')[2].partition("</nav>")[0]
    assert tabs.count("tenant=acme") == 4


def test_search_finds_a_muted_cause(client, admin, place):
    fail(place, 1)
    admin.triage.mute(1, "known", 3600)
    assert ["muted until" in read_page(client, url) for url in ("/causes", "/causes?q=answer")] == [False, True]


def test_no_operation_exceeds_the_limit(admin, place, monkeypatch):
    monkeypatch.setattr(bulk, "MAX_BULK", 2)
    letters = fail(place, 3)
    for action in (
        lambda: admin.review.discard_many(letters, "tests"),
        lambda: admin.review.replay_many(letters),
        lambda: admin.bulk.start(BulkRequest("replay"), Filter(), expect=3),
    ):
        with pytest.raises(Refused, match="at most 2 dead letters, got 3"):
            action()
    assert place.one("SELECT count(*) FROM core.dead_letters WHERE status = 'pending_review'") == 3
    assert admin.review.discard_many(letters[:2], "tests")["discarded"] == 2


def test_audit_shows_each_action_once_and_lists_its_dead_letters(client, admin, place):
    def list_entries(url):
        return re.findall(r"</span>((?:replayed|started) [^<]*)", client.get(url).text)

    letters = fail(place, 6)
    admin.review.replay(letters[0])
    admin.review.replay(letters[1])
    admin.bulk.start(BulkRequest("replay", stop_after=1), Filter(ids=tuple(letters[3:])), expect=3)
    drive(place)
    admin.review.replay(letters[2])
    admin.audit_log.seal()
    end_replays(place, succeed=True)
    drive(place)
    assert list_entries("/audit") == ["replayed 3 dead letters", *(f"replayed dead letter {n}" for n in (3, 2, 1))]
    assert list_entries(find_link(client, "/audit", "/audit?part_of")) == [
        *(f"replayed dead letter {n}" for n in (6, 5, 4)),
        "started a bulk replay of 3 dead letters",
    ]
    assert [each["dead_letter_id"] for each in client.get(f"{API}/audit?part_of=bulk-1").json()] == [6, 5, 4, None]
    assert admin.audit_log.verify((), lambda rows: None).differences == 0


def test_completed_job_shows_its_start(client, place):
    place.done("j")
    page = read_page(client, "/jobs?id=j")
    assert ("Completed Started" in page, "took effect" in page.lower()) == (True, False)


def test_overview_counts_what_a_stopped_replay_has_left_at_one_moment(client, admin, place):
    letters = fail(place, 4)
    admin.bulk.stop(admin.bulk.start(BulkRequest("replay"), Filter(), expect=4))
    admin.bulk.start(BulkRequest("replay"), Filter(ids=tuple(letters[:3])), expect=3)
    drive(place)
    end_replays(place, succeed=True)  # the watch process has not seen this yet
    page = read_page(client, "/")
    for figure in ("Dead letters 1 ", "Replayed 3: 3 succeeded.", "3 handled since, 1 left", "1 dead letter "):
        assert figure in page


def test_overview_agrees_with_itself_although_jobs_end_while_it_is_read(client, admin, place, monkeypatch):
    def record_then_succeed(*given):
        counts = record(*given)
        end_replays(place, succeed=True)
        return counts

    fail(place, 3)
    admin.bulk.start(BulkRequest("replay"), Filter(), expect=3)
    drive(place)
    record = BulkQueries.record_outcomes
    monkeypatch.setattr(BulkQueries, "record_outcomes", record_then_succeed)
    page = read_page(client, "/")
    assert ("Dead letters 3 " in page, "0 succeeded, 3 to go" in page) == (True, True)


def test_schedule_shows_a_paused_entry_of_redbeat_as_paused(console, client, admin, redis_url):
    redbeat = pytest.importorskip("redbeat.schedulers")
    console.celery.conf.redbeat_redis_url = redis_url
    with closing(redbeat.get_redis(console.celery)):
        redbeat.RedBeatSchedulerEntry("stored", "pay", crontab(), app=console.celery).save()
        assert re.search(r"pay stored every 1 min Last: No record Next: \w+ ?\d*:", read_page(client, "/schedule"))
        admin.pausing.pause(What.job, "pay", "bank down")
        assert "pay stored every 1 min Last: No record Next: Paused" in read_page(client, "/schedule")
        assert [each.name for each in admin.system.schedule() if each.is_paused] == ["stored"]


def test_mounted_console_keeps_its_prefix_from_sign_in_to_an_action(console, place):
    [letter] = fail(place, 1, tenant="acme")
    with TestClient(Starlette(routes=[Mount("/ops", console.app)]), base_url="http://localhost") as browser:
        back = re.search('name="back" value="([^"]*)"', browser.get("/ops/causes?tenant=acme").text)[1]
        listed = browser.post("/ops/sign-in", data={"token": console.token(*Permission), "back": back})
        assert str(listed.url) == "http://localhost/ops/causes?tenant=acme"
        for path in ("/", "/causes", "/causes/1?tenant=acme&q=answer", "/dead-letters?cause=1", "/audit"):
            addresses = re.findall('(?:href|action|src)="(/[^"]*)"', browser.get(f"/ops{path}").text)
            assert {address.split("/")[1] for address in addresses} == {"ops"}, path
        assert "Replayed." in browser.post(f"/ops/dead-letters/{letter}", data={"act": "replay"}).text
    assert place.letter(letter).status == "replayed"
