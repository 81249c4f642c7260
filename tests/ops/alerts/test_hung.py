"""A run that shows no progress for far longer than its task needs opens an alert, and appears on the overview."""

from types import SimpleNamespace

import pytest

from harness.db.dbapi.direct import DirectSql
from harness.ops.access.identity import Permission
from harness.ops.metrics.collector import ServiceMetrics, exposition
from harness.outcomes.totals import MIN_RUNS, Successes, TaskTotals
from harness.store.leases.locks import LockLabel, try_lock
from harness.store.monitoring.activity import MAX_LISTED, Activity
from harness.worker.reporting.activity import _select_listed
from tests.ops.alerts.activity import report, run, succeed
from tests.ops.alerts.alerting import open_alerts
from tests.ops.console.conftest import console, start  # noqa: F401
from tests.rigs.dead_letters import SERVICE
from tests.rigs.waiting_jobs import add, set_aside

HOUR = 3600
SENT = "leased_until = now() + interval '1 hour', dispatches = 1"


def hold(place, name, age):
    place.run(
        "INSERT INTO core.holders (generation, name, service, consumer, job_id, task, worker, capacity, acquired_at, "
        "expires_at) VALUES (1, :name, :service, :service || '/pay', 'j1', 'pay', 'w1@host', 1, "
        "now() - :age * interval '1 s', now() + interval '1 hour')",
        name=name,
        service=SERVICE,
        age=age,
    )


@pytest.mark.parametrize(
    ("longest", "age", "idle", "settings", "is_hung"),
    [
        (0.2, 600, None, {}, True),
        (0.2, 200, None, {}, False),
        (HOUR, 4 * HOUR, None, {}, False),
        (HOUR, 6 * HOUR, None, {}, True),
        (46 * HOUR, 48 * HOUR, None, {}, False),
        (0.2, 48 * HOUR, 10, {}, False),
        (0.2, 48 * HOUR, 600, {}, True),
        (None, 10 * HOUR, None, {}, False),
        (None, 25 * HOUR, None, {}, True),
        (None, 6, None, {"alert_age": 5}, True),
        (0.2, 6, None, {"alert_age": 5}, True),
        (0.2, 600, None, {"alert_severity": {"hung": "off"}}, False),
        (0.2, 600, None, {"alert_severity": {"hung": "off", "pay": "urgent"}}, True),
    ],
)
def test_run_is_hung_relative_to_its_tasks_longest_success(place, longest, age, idle, settings, is_hung):
    succeed(place, {} if longest is None else {"pay": longest})
    report(place, run(age, idle))
    assert open_alerts(place, **settings) == ({"hung:pay": 1} if is_hung else {})


def test_one_success_is_too_little_evidence_and_workers_add_theirs_up(place):
    report(place, run(420))
    found = []
    for _ in range(MIN_RUNS):
        totals = TaskTotals()
        totals.add("pay", "completed", 2)
        totals.put_back(totals.take_successes())
        with place.database.begin() as session:
            Activity("core").save_successes(session, SERVICE, totals.take_successes())
        found.append(open_alerts(place))
    assert found == [{}, {}, {"hung:pay": 1}]


def test_run_without_reported_progress_is_not_judged(place):
    succeed(place, {"pay": 1})
    report(place, {name: value for name, value in run(HOUR).items() if name != "progressed"})
    assert open_alerts(place) == {}


def test_longest_success_never_shrinks(place):
    for seconds in (5, 90, 2):
        succeed(place, {"pay": seconds})
    assert place.run("SELECT task, longest FROM core.task_durations") == [("pay", 90)]


def test_long_run_does_not_count_as_time_in_the_inbox(place):
    add(place, "j1", change=f"{SENT}, created_at = now() - interval '48 h', available_at = now() - interval '48 h'")
    assert open_alerts(place) == {"inbox": 1}
    report(place, run(48 * HOUR - 60, idle=1))
    assert open_alerts(place) == {}


def test_alert_age_covers_a_leased_run_whose_worker_does_not_report(place):
    hold(place, "run", 10)
    assert open_alerts(place) == {}
    assert open_alerts(place, alert_age=5) == {"inbox": 1}


def test_overview_and_metrics_show_a_hung_job_and_what_waits_behind_it(console, place):  # noqa: F811
    succeed(place, {"pay": 2})
    report(place, run(600), reserved=3)
    hold(place, "lock:account:7", 600)
    for job_id, name in (("j2", "lock:account:7"), ("j3", "lock:account:7"), ("j4", "lock:other")):
        add(place, job_id, change=set_aside(f"waits for: {name}"))
    page = console.client(*Permission).get("/").text
    for text in ("pay: job j1 is hung", "took 2 s", "holds up 2 more", "no free process for 3 queued messages"):
        assert text in page
    assert "j1" not in console.client(Permission.view, Permission.platform).get("/").text
    assert "is hung" not in console.client(Permission.view, tenants={"acme"}).get("/").text
    open_alerts(place)
    metric = f'harness_stalled{{kind="hung",name="pay",service="{SERVICE}"}} 1.0'
    assert metric in exposition(ServiceMetrics(console.harness)).decode()


def test_jobs_behind_an_atomic_jobs_lock_are_counted(console, place):  # noqa: F811
    succeed(place, {"pay": 2})
    report(place, run(600))
    for job_id, name in (("j2", "lock:account:7"), ("j3", "lock:other")):
        add(place, job_id, change=set_aside(f"waits for: {name}"))
    with place.database.begin() as session:
        try_lock(DirectSql.of(session), "account:7", LockLabel(f"{SERVICE}/lock:account:7", "j1"))
        assert [behind for _, behind in console.reader(*Permission).alerting.find_hung(5)] == [1]


def test_report_of_a_large_pool_includes_each_tasks_idlest_run():
    imports = [SimpleNamespace(id=f"i{n}", name="import", time_start=100 + n) for n in range(2 * MAX_LISTED)]
    listed = _select_listed([*imports, SimpleNamespace(id="late", name="pay", time_start=900)], 1000)
    assert [request.id for request, _, _ in listed] == [*(f"i{n}" for n in range(MAX_LISTED - 1)), "late"]


def test_successes_that_could_not_be_stored_are_kept():
    totals = TaskTotals()
    totals.add("pay", "completed", 9, {"periodic_task_name": "nightly"})
    totals.put_back(totals.take_successes())
    totals.add("pay", "completed", 3, {"celery_beat_task": True})
    assert totals.take_successes() == Successes({"pay": 9}, {("pay", "nightly"), ("pay", "")})
    totals.add("pay", "completed", 4)
    assert totals.take_successes() == Successes()
