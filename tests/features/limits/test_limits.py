"""Limits on both kinds of job, through the pytest plugin."""

from contextlib import ExitStack
from types import SimpleNamespace

import pytest
import tenacity
from sqlalchemy import text

from harness import Limit, Permanent, Policy, RetryLater
from harness.delivery import leases, wait_budget
from harness.ops.metrics import queries as counts
from harness.outcomes.outcome import Completed, Dead

BUILDS = Limit("builds", key="{org}", concurrency=2)
API = Limit("api", key="{org}", rate="6/m", burst=2)


@pytest.fixture(params=[True, False], ids=["atomic", "non-atomic"])
def define(request, harness):
    """Return a function that defines a job. Its runs are recorded in `runs`, and `act` is called in each."""

    def define(*limits, name="build", act=lambda number: None, **options):
        @harness.job(name=name, shared=False, limits=limits, atomic=request.param, **options)
        def build(org: str, number: int = 0) -> None:
            runs.append((org, number))
            act(number)

        runs = build.runs = []
        return build

    return define


def test_full_limit_holds_only_its_own_key_and_uses_no_attempt(define, harness_jobs):
    build, deploy = define(BUILDS), define(BUILDS, name="deploy")
    with harness_jobs.running(build, "acme"), harness_jobs.running(deploy, "acme"):
        for number in range(3):
            build.delay("acme", number)
        build.delay("globex")
        harness_jobs.drain()
        assert build.runs == [("globex", 0)]
    assert [ran.outcome for ran in harness_jobs.advance(0)] == [Completed(attempt=1)] * 3


def test_replayed_job_waits_for_its_limit(define, harness_jobs):
    def fail_once(number):
        if len(build.runs) == 1:
            raise Permanent

    build = define(BUILDS, act=fail_once)
    assert isinstance(harness_jobs.run(build, "acme", job_id="replayed"), Dead)
    with harness_jobs.running(build, "acme"), harness_jobs.running(build, "acme"):
        harness_jobs.replay(build)
        assert len(build.runs) == 1
    harness_jobs.advance(0)
    assert len(build.runs) == 2
    harness_jobs.assert_done(build, job_id="replayed")


def test_job_takes_all_its_limits_or_none(define, harness_jobs):
    first, last = Limit("a", concurrency=1, rate="1/h"), Limit("z", concurrency=1)
    both, only_first, only_last = define(first, last), define(first, name="first"), define(last, name="last")
    with harness_jobs.running(only_last, "acme"):
        both.delay("acme")
        assert harness_jobs.drain() == []
        assert harness_jobs.run(only_first, "acme") == Completed()
    assert harness_jobs.advance(3599) == []
    assert len(harness_jobs.advance(1)) == 1


@pytest.fixture
def overtaken(define, harness_jobs):
    """Let a job that needs two limits lose the second to a later job while it waits for the first."""
    first, last = Limit("a", concurrency=1), Limit("z", concurrency=1)
    both, only_first, only_last = define(first, last), define(first, name="first"), define(last, name="last")
    with ExitStack() as later:
        with harness_jobs.running(only_first, "acme"):
            job_id = both.delay("acme").id
            harness_jobs.advance(10)
            later.enter_context(harness_jobs.running(only_last, "acme"))
        harness_jobs.advance(0)
        yield SimpleNamespace(job_id=job_id, only_first=only_first, end_later_job=later.close)


def test_overtaken_job_starts_before_later_jobs_of_its_other_limit(overtaken, harness_jobs):
    overtaken.only_first.delay("acme")
    assert harness_jobs.advance(1) == []
    overtaken.end_later_job()
    assert [ran.task for ran in harness_jobs.advance(0)] == ["build", "first"]


def test_reservation_lasts_twice_as_long_as_the_job_has_waited(overtaken, harness_jobs):
    harness_jobs.advance(21)
    assert harness_jobs.run(overtaken.only_first, "acme") == Completed()


def test_reservation_ends_when_its_job_is_cancelled(overtaken, harness, harness_jobs):
    harness.cancel(overtaken.job_id)
    assert harness_jobs.run(overtaken.only_first, "acme") == Completed()


def test_job_that_waits_for_a_slot_leaves_its_rate_to_others(define, harness_jobs):
    first, slot, rate = Limit("a", concurrency=1), Limit("m", concurrency=1), Limit("z", rate="1/s")
    both = define(first, slot, rate)
    only_first, only_slot, only_rate = (define(limit, name=limit.name) for limit in (first, slot, rate))
    with ExitStack() as later:
        with harness_jobs.running(only_first, "acme"):
            both.delay("acme")
            harness_jobs.advance(3600)
            later.enter_context(harness_jobs.running(only_slot, "acme"))
        harness_jobs.advance(0)
        for _ in range(3):
            only_rate.delay("globex")
        assert len(harness_jobs.advance(3)) == 3
    harness_jobs.advance(1)
    assert both.runs


def test_recheck_does_not_hide_how_long_a_job_has_waited(define, harness, harness_jobs, harness_session):
    build = define(Limit("one", concurrency=1))
    with harness_jobs.running(build, "acme"):
        build.delay("acme")
        harness_jobs.advance(0)
        first = harness_session.scalar(text("SELECT generation FROM core.inbox"))
        harness_session.execute(
            text("""UPDATE core.inbox SET relay_error = NULL, leased_until = NULL,
                created_at = now() - interval '2 days', available_at = now() - interval '2 days'""")
        )
        harness_jobs.advance(0)
        assert harness_session.scalar(text("SELECT generation FROM core.inbox")) != first
        [waiting] = counts.inbox(harness_session, "core", harness.settings.service)
    assert waiting.oldest >= 2 * 86_400


def test_job_that_needs_two_busy_rates_starts(define, harness_jobs):
    first, last = Limit("a", rate="1/10s"), Limit("z", rate="1/10s")
    both, streams = define(first, last), (define(first, name="first"), define(last, name="last"))
    for step in range(12):
        streams[step % 2].delay("acme")
        if step == 1:
            both.delay("acme")
        harness_jobs.advance(5)
    assert both.runs


def test_paced_jobs_sleep_for_a_bounded_share_of_the_time(monkeypatch):
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    clock.sleep = lambda seconds: setattr(clock, "now", clock.now + seconds)
    monkeypatch.setattr(wait_budget, "time", clock)
    budget, slept = wait_budget.WaitBudget(), 0.0
    while clock.now < 100:
        if budget.get_remaining() >= 0.1:
            with budget.spend():
                clock.sleep(0.1)
            slept += 0.1
        clock.sleep(0.01)
    assert slept == pytest.approx(100 * wait_budget.WAIT_SHARE, abs=1)


def test_waiting_job_is_due_when_it_expires(define, harness_jobs, harness_session):
    build = define(Limit("builds", concurrency=1))
    with harness_jobs.running(build, "acme"):
        build.apply_async(("acme",), expires=600)
        harness_jobs.advance(0)
        assert harness_session.scalar(text("SELECT leased_until = expires_at FROM core.inbox"))


def test_next_job_of_a_bundle_releases_the_slots_of_the_one_before(harness, harness_jobs, harness_session, monkeypatch):
    @harness.job(name="build", shared=False, limits=[Limit("builds", key="{org}", concurrency=1)])
    def build(org: str) -> None: ...

    def list_held():
        return harness_session.scalars(text("SELECT name FROM core.holders")).all()

    monkeypatch.setattr(leases, "HANDOVER", handover := leases.Handover())
    handover.is_expected = True
    for org in ("acme", "acme", "globex"):
        assert harness_jobs.run(build, org) == Completed()
        assert list_held() == [f"limit:builds:{org}"]
    build.delay("globex")
    handover.is_expected = False
    assert (len(harness_jobs.advance(0)), list_held()) == (1, [])


def test_rate_permits_a_burst_and_then_spaces_starts_in_order(define, harness_jobs):
    sync = define(API)
    for number in range(5):
        sync.delay("acme", number)
    assert [len(harness_jobs.advance(seconds)) for seconds in (0, 9, 1, 10, 10)] == [2, 0, 1, 1, 1]
    assert [number for _, number in sync.runs] == [0, 1, 2, 3, 4]


def test_failed_attempts_are_charged(define, harness_jobs):
    def fail(number):
        raise ConnectionError

    at_once = Policy(stop=tenacity.stop_after_attempt(5), wait=tenacity.wait_none(), reason="tests")
    define(API, act=fail, policy=at_once).delay("acme")
    assert [len(harness_jobs.advance(seconds)) for seconds in (0, 10, 10, 10, 10)] == [2, 1, 1, 1, 0]


def test_limit_per_tenant(define, harness_jobs):
    build = define(Limit("tenants", key="{tenant}", concurrency=1))
    with harness_jobs.running(build.s("x").set(tenant="acme")):
        for tenant in ("acme", "globex"):
            build.apply_async((tenant,), tenant=tenant)
        harness_jobs.drain()
        assert build.runs == [("globex", 0)]


@pytest.mark.parametrize("limit", [API, BUILDS], ids=["rate", "concurrency"])
def test_hold_stops_every_job_of_the_key(define, harness_jobs, limit):
    def act(number):
        if len(sync.runs) == 1:
            raise RetryLater(60, hold=limit)

    sync, other = define(limit, act=act), define(limit, name="other")
    harness_jobs.run(sync, "acme")
    other.delay("acme")
    other.delay("globex")
    harness_jobs.advance(59)
    assert other.runs == [("globex", 0)]
    assert len(harness_jobs.advance(1)) == 2


def test_hold_of_a_limit_that_the_job_lacks_is_an_error(define, harness_jobs):
    def act(number):
        raise RetryLater(60, hold=API)

    outcome = harness_jobs.run(define(BUILDS, act=act), "acme")
    assert isinstance(outcome, Dead)
    assert "names the limit 'api', which build lacks" in outcome.failure.message


def test_key_that_cannot_be_built_leaves_a_dead_letter(define, harness_jobs):
    for name, key, message in (
        ("a", "{org.id}", "AttributeError"),
        ("b", lambda org: object(), "address of an object"),
    ):
        outcome = harness_jobs.run(define(Limit(name, key=key, concurrency=1), name=name), "acme")
        assert isinstance(outcome, Dead)
        assert message in outcome.failure.message


@pytest.mark.parametrize("org", ["a\x00b", "é" * 5000, "%(service)s; :name '", ""])
def test_any_text_is_a_key(define, harness_jobs, org):
    sync = define(API, BUILDS, unique="{org}{number}")
    for number in range(3):
        sync.delay(org, number)
    assert [len(harness_jobs.advance(seconds)) for seconds in (0, 10)] == [2, 1]


def test_unique_jobs_merge_while_they_wait_for_a_limit(define, harness_jobs):
    sync = define(Limit("api", rate="1/m"), unique="{org}")
    for number in range(4):
        sync.delay("acme", number)
        harness_jobs.advance(10)
    harness_jobs.drain()
    assert sync.runs == [("acme", 0), ("acme", 3)]


def test_job_with_external_effects_and_status_is_limited_and_merged(define, harness, harness_jobs):
    charge = define(Limit("bank", rate="1/m"), unique="{org}", effects="external", time_limit=30, status=True)
    sent = []
    for number in range(3):
        sent.append(charge.delay("acme", number).id)
        harness_jobs.advance(0)
    waiting = harness.status(sent[1])
    assert (waiting.merged_into, waiting.waiting_for) == (sent[2], "rate:bank")
    harness_jobs.advance(60)
    assert (charge.runs, harness.status(sent[1]).state) == ([("acme", 0), ("acme", 2)], "done")
