"""`harness.dead_letters()` lists, replays and discards, also in a test's transaction."""

import asyncio
import json
from datetime import UTC, datetime, timedelta
from enum import Enum
from uuid import UUID

import pytest
from pydantic import SecretStr
from sqlalchemy import text

from harness import Job, NoSuchDeadLetter, Permanent, Refused, UsageError

LONG_ID = "x" * 300


@pytest.fixture
def ids(harness, harness_jobs):
    """Leave a dead letter for each of two tenants, and one without a tenant. Their replays succeed."""
    failed = set()

    @harness.job(name="send", shared=False)
    def send(job: Job, word: SecretStr) -> None:
        if job.id not in failed:
            failed.add(job.id)
            raise Permanent(f"rejected {word.get_secret_value()}")

    for tenant, job_id in (("a", "1"), ("b", LONG_ID), (None, "3")):
        send.apply_async(["open-sesame"], task_id=job_id, tenant=tenant, time_limit=60)
    harness_jobs.drain()
    return {each.tenant: each.id for each in harness.dead_letters().list()}


def test_list_pages_newest_first(harness, ids):
    letters = harness.dead_letters()
    assert [each.id for each in letters.list(limit=1, offset=1)] == [ids["b"]]
    assert [each.id for each in letters.list(limit=10**30)] == [ids[None], ids["b"], ids["a"]]
    assert letters.list(limit=0) == letters.list(limit=10**30, offset=10**30) == []


def test_list_and_count_apply_the_same_filters(harness, ids):
    letters = harness.dead_letters()
    letters.replay(ids["a"])
    letters.discard(ids[None], reason="a test order")
    yesterday = datetime.now(UTC) - timedelta(days=1)
    for filters, tenants in [
        ({}, ["b"]),
        ({"status": None, "task": None}, ["b"]),
        ({"status": "all"}, [None, "b", "a"]),
        ({"status": "discarded"}, [None]),
        ({"unresolved": True}, ["b", "a"]),
        ({"task": harness.app.tasks["send"], "reason": "permanent", "since": yesterday}, ["b"]),
        ({"job_id": LONG_ID}, ["b"]),
        ({"job_id": 1, "status": "all"}, ["a"]),
        ({"task": "other"}, []),
        ({"reason": "exhausted"}, []),
        ({"until": yesterday}, []),
    ]:
        assert [each.tenant for each in letters.list(**filters)] == tenants, filters
        assert letters.count(**filters) == len(tenants), filters


def test_reads_are_masked_and_audited(harness, ids, harness_session):
    letters = harness.dead_letters(tenant="a", actor="support")
    assert letters.list() == [letter := letters.get(str(ids["a"]))]
    assert letter.error_message.startswith("rejected")
    assert "open-sesame" not in repr(letter)
    audited = harness_session.execute(text("SELECT action, tenant FROM core.audit_log WHERE actor = 'support'"))
    assert audited.all() == [("viewed", "a")] * 2


def test_string_enum_selects_the_tenant_of_its_value(harness, ids):
    tenants = Enum("Tenants", {"ACME": "a"}, type=str)
    assert [each.id for each in harness.dead_letters(tenant=tenants.ACME).list()] == [ids["a"]]


def test_other_tenants_dead_letter_looks_unknown(harness, ids):
    own, everything = harness.dead_letters(tenant="a"), harness.dead_letters()
    assert ([each.id for each in own.list(status="all")], own.count()) == ([ids["a"]], 1)
    unknown = [(letters, number) for letters in (own, everything) for number in (0, -1, 10**12, 10**30)]
    for letters, number in [(own, ids["b"]), (own, ids[None]), *unknown]:
        assert letters.get(number) is None
        for act in (letters.replay, letters.discard):
            with pytest.raises(NoSuchDeadLetter, match=r"^No such dead letter\.$"):
                act(number, reason="a guess")
    assert everything.count() == 3


@pytest.mark.parametrize("tenant", [0, UUID(int=7)])
def test_tenant_is_named_as_its_sender_named_it(harness, harness_jobs, ids, tenant):
    harness_jobs.run(harness.app.tasks["send"].s("word").set(tenant=tenant))
    assert harness.dead_letters(tenant=tenant).count() == 1


def test_drain_runs_a_replay_once(harness, harness_jobs, ids):
    letters = harness.dead_letters(tenant="a")
    assert letters.replay(ids["a"]) == "replayed"
    with pytest.raises(Refused, match="already being replayed"):
        letters.replay(ids["a"])
    assert len(harness_jobs.drain()) == 1
    assert letters.get(ids["a"]).resolved_at is not None


def test_replay_warns_only_if_no_worker_reads_its_queue(harness, ids, harness_session, caplog):
    report = text("INSERT INTO core.workers (service, run, status) VALUES (:service, 'worker', CAST(:status AS jsonb))")
    harness_session.execute(report, {"service": harness.settings.service, "status": '{"queues": {"fast": 0}}'})
    harness.dead_letters().replay(ids["a"], to_queue="fast")
    assert "No worker" not in caplog.text
    harness.dead_letters(tenant="b").replay(ids["b"], to_queue="slow")
    assert "No worker is known to read the queue 'slow'" in caplog.text


def test_swallowed_error_is_replayed_only_with_a_confirmation(harness, ids, harness_session):
    harness_session.execute(text("UPDATE core.dead_letters SET reason = 'swallowed'"))
    with pytest.raises(Refused, match="rerun_finished"):
        harness.dead_letters().replay(ids["a"])
    assert asyncio.run(harness.dead_letters().areplay(ids["a"], rerun_finished=True)) == "replayed"


def test_async_methods_pass_on_their_arguments(harness, ids, harness_session):
    letters = harness.dead_letters(actor="support")

    async def review():
        own = harness.dead_letters(tenant="a")
        assert await own.areplay(ids["a"], reason="fixed", to_queue="slow", current_limits=True) == "replayed"
        assert await letters.adiscard(ids["b"], reason="refunded") == "discarded"
        [discarded] = await letters.alist(status="all", limit=1, offset=1)
        assert (discarded.reviewer, discarded.discard_reason) == ("support", "refunded")
        assert (await letters.acount(status="all"), (await letters.aget(ids["a"])).queue) == (3, "slow")

    asyncio.run(review())
    entry = harness_session.execute(text("SELECT * FROM core.audit_log WHERE action = 'replayed'")).one()
    assert (entry.reason, entry.details["time_limits"]) == ("fixed", {"from": [60, None], "to": [None, None]})


def test_invalid_argument_is_named_and_changes_nothing(harness, ids):
    letters = harness.dead_letters()
    one = {"letter_id": ids["a"]}
    for call, valid, invalid in [
        (harness.dead_letters, {}, {"tenant": [None, "", " ", False, [], "\0"], "actor": [None, "", "\ud800"]}),
        (letters.list, {}, {"limit": [-1, "5", None], "offset": [True], "tenant": ["b"], "status": ["dead", []]}),
        (letters.count, {}, {"task": [7, "\0"], "reason": ["?"], "job_id": [[1]], "since": ["today", datetime.min]}),
        (letters.replay, one, {"letter_id": [True, "a", [1]], "to_queue": [""], "current_limits": ["false"]}),
        (letters.discard, one, {"reason": [None, "\0"]}),
    ]:
        for name, values in invalid.items():
            for value in values:
                with pytest.raises(UsageError, match=f"^{name}"):
                    call(**valid | {name: value})
    with pytest.raises(Refused, match="reason"):
        letters.discard(ids["a"], reason=" ")
    assert letters.count() == 3


def test_masked_value_cannot_be_sent_but_equal_text_can(harness, harness_jobs, harness_session):
    @harness.job(name="sync", shared=False)
    def sync(url: str, targets: dict[str, list[str]] | None = None) -> None:
        raise Permanent("unreachable")

    @harness.app.task(name="plain", shared=False)
    def plain(payload) -> None: ...

    sync.delay(url="postgresql://app:open-sesame@db/shop")
    harness_jobs.drain()
    [letter] = harness.dead_letters().list()
    masked = letter.payload["kwargs"]["url"]
    for send in (
        lambda: sync.delay(**letter.payload["kwargs"]),
        lambda: sync.delay("x", {"primary": [masked]}),
        lambda: harness.enqueue(harness_session, sync.s(masked)),
        lambda: plain.delay(letter.payload),
        lambda: sync.apply_async(["x"], link=plain.si(masked)),
    ):
        with pytest.raises(UsageError, match="its secret is masked"):
            send()
    sync.delay(json.loads(json.dumps(masked)))
    sync.delay(str(masked))
    assert len(harness_jobs.drain()) == 2


def test_replay_loop_over_one_key_writes_the_newest_state_last(harness, harness_jobs, harness_session):
    written = []
    is_down = True

    @harness.job(name="set_state", shared=False)
    def set_state(version: int) -> None:
        if is_down:
            raise Permanent("down")
        written.append(version)

    for version in range(8):
        harness.enqueue(harness_session, set_state.s(version), ordering_key="k")
    harness_jobs.drain()
    is_down = False
    letters = harness.dead_letters()
    found = letters.list()
    with pytest.raises(Refused, match=f"would overtake dead letter {found[-1].id},"):
        letters.replay(found[0].id)
    for letter in reversed(found):
        letters.replay(letter.id)
        harness_jobs.drain()
    assert written == [*range(8)]
