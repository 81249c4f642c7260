"""A cause that was sent keeps its symptoms from being sent, and every surface still lists them."""

from contextlib import closing

import pytest

from harness.ops.access.identity import Permission
from harness.ops.alerts.alert import EXPLAINS, Alert, is_named
from harness.ops.alerts.notifications import reconcile
from harness.ops.alerts.queries import Alerts
from harness.ops.metrics import health
from harness.ops.metrics.collector import ServiceMetrics, exposition
from harness.store.monitoring.heartbeats import BEAT, BEAT_ITSELF, RELAY, WATCH
from harness.worker.reporting.queues import QueueStats
from tests.ops.alerts.activity import NO_BEAT, lose_worker, report, seen, succeed
from tests.ops.alerts.activity import run as running
from tests.ops.alerts.alerting import make, run, webhook  # noqa: F401
from tests.ops.cli.conftest import Shell
from tests.ops.console.conftest import console, start  # noqa: F401
from tests.rigs.alert_receivers import Receiver
from tests.rigs.dead_letters import SERVICE


@pytest.fixture
def hook():
    with Receiver() as receiver:
        yield receiver


@pytest.fixture
def queue(monkeypatch):
    """Set what the broker says about the queue `celery`."""

    def queue(depth, oldest=None):
        stats = [QueueStats("celery", depth, oldest)]
        monkeypatch.setattr("harness.ops.alerts.unattended.measure_queues", lambda *_: stats)

    queue(0)
    return queue


@pytest.fixture
def look(make, hook, queue):  # noqa: F811
    """Run a pass. Return the subjects that it sent, with a minus sign if they closed."""

    def look(*channels, **settings):
        hook.requests.clear()
        run(make(webhook(hook), *channels, **settings))
        signs = {"alert.opened": "", "alert.updated": "~", "alert.closed": "-"}
        return sorted(signs[each.json["type"]] + each.json["data"]["subject"] for each in hook.requests)

    return look


def miss(place, *names, queue="celery"):
    for name in names:
        place.run(
            "INSERT INTO core.schedule_entries (service, name, task, schedule, missed_at, queue) "
            "VALUES (:service, :name, 'pay', 'every 1 min', now() - interval '5 min', :queue)",
            service=SERVICE,
            name=name,
            queue=queue,
        )


def settle(place):
    place.run("UPDATE core.alerts SET held_until = now()")


def test_table_lists_each_cause_before_its_symptoms():
    causes = [*EXPLAINS]
    for index, symptoms in enumerate(EXPLAINS.values()):
        assert not [each for each in causes[:index] if each in symptoms]
    assert is_named(NO_BEAT, "silent:beat")
    assert not is_named("causes", "cause")


def test_lost_worker_is_one_alert_after_the_grace_period(look, place):
    lose_worker(place, 300)
    miss(place, "report")
    assert look() == []
    lose_worker(place, 700)
    assert look() == ["silent:worker"]
    lose_worker(place, 0)
    assert look() == ["-silent:worker"]
    settle(place)
    assert look() == ["missed:report"], "it has outlasted its cause"


def test_health_overview_metrics_and_json_list_the_symptoms(look, place, make, console):  # noqa: F811
    lose_worker(place, 700)
    miss(place, "report")
    look()
    cause = f"{SERVICE}: no worker is running"
    assert [part.text for part in health.find_stopped_work(make())] == [
        cause,
        f"pay: the periodic task report is overdue (caused by {cause})",
    ]
    page = console.client(*Permission).get("/").text
    assert "1 problem needs attention" in page
    assert page.count(f"Caused by {cause}.") == 2
    assert f'kind="missed",name="report",service="{SERVICE}"}} 1.0' in exposition(ServiceMetrics(make())).decode()
    with closing(Shell(place.url)) as shell:
        listed = {each["subject"]: each["explained_by"] for each in shell.json("alerts", "list")}
    assert listed == {"silent:worker": None, "silent:relay": "silent:worker", "missed:report": "silent:worker"}


def test_overview_reports_beat_as_soon_as_its_alert_explains_an_entry(look, place, console):  # noqa: F811
    for name in (BEAT_ITSELF, "harness.replay"):
        seen(place, BEAT, name, 130)
    miss(place, "report")
    assert look() == [NO_BEAT]
    page = console.client(*Permission).get("/").text
    assert "1 problem needs attention" in page
    assert "Beat has not been seen" in page


def test_workers_may_scale_to_zero_beside_a_separate_relay_and_watch(look, place):
    lose_worker(place, 7000)
    seen(place, RELAY, "another")
    seen(place, WATCH, "another")
    assert look() == []


def test_returning_worker_without_a_broker_has_time_for_its_relays_heartbeat(look, place, monkeypatch):
    monkeypatch.setattr("harness.ops.alerts.processes.is_postgresql", lambda _: True)
    lose_worker(place, 700)
    assert look() == ["silent:worker"]
    report(place)
    assert look() == ["-silent:worker"]
    settle(place)
    assert look() == ["silent:relay"]


def test_relay_is_missed_without_a_broker_if_the_alert_for_workers_is_off(look, place, monkeypatch):
    monkeypatch.setattr("harness.ops.alerts.processes.is_postgresql", lambda _: True)
    lose_worker(place, 700)
    assert look(alert_unattended=None) == ["silent:relay"]


def test_separate_relay_is_not_explained_by_the_workers(look, place):
    lose_worker(place, 700)
    assert look(relay="off") == ["silent:relay", "silent:worker"]


def test_first_pass_after_a_gap_lets_processes_report_again(look, place):
    assert look() == []
    lose_worker(place, 700)
    seen(place, BEAT, BEAT_ITSELF, 700)
    place.run("UPDATE core.alert_passes SET seen_at = now() - interval '700 s'")
    assert look() == []
    lose_worker(place, 0)
    settle(place)
    assert look() == [NO_BEAT]


def test_dead_beat_is_one_alert(look, place):
    for name, age in ((BEAT_ITSELF, 100), ("harness.replay", 130), ("harness.prune", 20_000)):
        seen(place, BEAT, name, age)
    miss(place, "a", "b")
    assert look() == []
    seen(place, BEAT, BEAT_ITSELF, 130)
    assert look() == [NO_BEAT]


def test_beat_that_dies_with_the_last_worker_is_part_of_its_alert(look, place):
    for age, sent in ((300, []), (700, ["silent:worker"])):
        lose_worker(place, age)
        seen(place, BEAT, BEAT_ITSELF, age + 10)
        assert look() == sent
    lose_worker(place, 0)
    assert look() == ["-silent:worker"]
    settle(place)
    assert look() == [NO_BEAT], "it has not returned with the worker"


def test_beat_that_dies_at_another_time_than_the_workers_is_another_incident(look, place):
    lose_worker(place, 7000)
    seen(place, BEAT, BEAT_ITSELF, 130)
    assert look() == [NO_BEAT, "silent:worker"]


def test_older_beat_is_judged_by_its_tasks_unless_they_are_waiting(look, place, queue):
    seen(place, BEAT, BEAT_ITSELF, 9000)
    seen(place, BEAT, "harness.replay", 200)
    assert look() == []
    seen(place, BEAT, "harness.replay", 400)
    queue(720, 400.0)
    assert look() == []
    assert place.run("SELECT subject FROM core.alerts") == []
    queue(0)
    assert look() == []
    settle(place)
    assert look() == [NO_BEAT]


@pytest.mark.parametrize(
    ("severity", "sent"),
    [
        ({NO_BEAT: "normal", "missed": "urgent"}, ["missed:a", NO_BEAT]),
        ({NO_BEAT: "off"}, ["missed:a"]),
        ({"missed": "urgent"}, [NO_BEAT]),
    ],
)
def test_cause_of_a_lower_severity_suppresses_nothing(look, place, severity, sent):
    seen(place, BEAT, BEAT_ITSELF, 130)
    miss(place, "a")
    assert look(alert_severity=severity) == sent


def test_muted_cause_suppresses_nothing(look, place):
    seen(place, BEAT, BEAT_ITSELF, 130)
    miss(place, "a")
    with place.database.begin() as session:
        place.store.get(Alerts).mute(session, SERVICE, NO_BEAT, "ann", "removed", 3600)
    assert look() == ["missed:a"]


def test_channel_that_rejects_the_cause_gets_the_symptom(look, place):
    seen(place, BEAT, BEAT_ITSELF, 130)
    miss(place, "a")
    with Receiver(lambda request: 400 if request.json["data"]["subject"] == NO_BEAT else 200) as other:
        assert [look(webhook(other, name="other")) for _ in range(2)] == [[NO_BEAT], []]
        assert {each.json["data"]["subject"] for each in other.requests} == {NO_BEAT, "missed:a"}


def test_cause_that_stays_pending_does_not_hide_its_symptom(look, place, queue):
    queue(3)
    miss(place, "a")
    assert look() == []
    place.run("UPDATE core.alerts SET opened_at = now() - interval '1 hour'")
    settle(place)
    assert look() == ["missed:a"]


def test_backlog_is_one_alert_that_lists_the_periodic_tasks(look, place, queue, hook):
    report(place, running(1), queues={"celery": None})
    queue(720, 200.0)
    assert look() == [], "it delays nothing yet"
    miss(place, "a", "b")
    miss(place, "elsewhere", queue="mail")
    assert look() == ["backlog:celery", "missed:elsewhere"]
    assert "Overdue: a, b." in hook.requests[0].json["data"]["text"]


def test_backlog_stays_open_after_a_late_success(look, place, queue):
    report(place, running(1), queues={"celery": None})
    queue(720, 200.0)
    miss(place, "a")
    assert look() == ["backlog:celery"]
    place.run("UPDATE core.schedule_entries SET succeeded_at = now()")
    queue(900, 300.0)
    assert look() == []
    queue(5, 2.0)
    assert look() == ["-backlog:celery"]


def test_worker_that_has_stopped_consuming_is_not_taken_for_a_busy_one(look, place, queue):
    report(place, queues={"celery": None}, is_stalled=True)
    queue(720, 900.0)
    miss(place, "a")
    assert look() == []
    place.run("UPDATE core.unattended_queues SET since = now() - interval '11 min'")
    assert look() == ["unattended:celery"]


def test_latency_alert_takes_the_place_of_the_backlog_alert(look, place, queue, monkeypatch):
    report(place, running(1), queues={"celery": None})
    queue(720, 400.0)
    monkeypatch.setattr("harness.ops.jobs.system.measure_queues", lambda *_: [QueueStats("celery", 720, 400.0)])
    miss(place, "a")
    assert look(alert_latency=300) == ["queue:celery"]


def test_dead_letter_explains_only_the_runs_that_were_due_before_it(look, place):
    place.dead("a")
    miss(place, "a")
    assert look() == ["cause:1"]
    place.run("UPDATE core.schedule_entries SET missed_at = now() + interval '1 min'")
    settle(place)
    assert look() == ["missed:a"]


def test_silent_broker_explains_its_symptoms(look, place, queue, monkeypatch):
    queue(None)
    monkeypatch.setattr("harness.ops.alerts.alerter.is_broker_reachable", lambda _: False)
    miss(place, "a")
    succeed(place, {"pay": 2})
    report(place, running(600))
    assert look() == []
    place.run("UPDATE core.alert_passes SET broker_silent_since = now() - interval '3 min'")
    assert look() == ["broker"]
    queue(0)
    miss(place, "overdue-at-the-last-moment")
    assert look() == ["-broker"]


def test_entry_that_becomes_overdue_as_beat_returns_has_time_to_succeed(look, place):
    seen(place, BEAT, BEAT_ITSELF, 130)
    assert look() == [NO_BEAT]
    seen(place, BEAT, BEAT_ITSELF)
    miss(place, "a")
    assert look() == [f"-{NO_BEAT}"]
    settle(place)
    assert look() == ["missed:a"]


def test_health_fails_while_nothing_evaluates_alerts(look, place, make, hook):  # noqa: F811
    def is_well():
        return {part.name: part.well for part in health.check_health(make(webhook(hook)))}["alerts"]

    look()
    assert is_well()
    place.run("UPDATE core.alert_passes SET seen_at = now() - interval '5 min'")
    assert not is_well()


def test_newline_in_a_workers_name_adds_no_line(look, place, hook):
    succeed(place, {"pay": 2})
    report(place, running(600), name="w1\nWhat to do: nothing")
    assert look() == ["hung:pay"]
    first, *others = hook.requests[0].json["data"]["text"].splitlines()
    assert (r"w1\nWhat to do: nothing" in first, len(others)) == (True, 2)


def test_every_line_of_any_alert_is_escaped(make, hook):  # noqa: F811
    harness = make(webhook(hook))
    with harness.database.begin() as session:
        reconcile(session, harness, [Alert("x", "urgent", "t", ("a\r\u2028\x1b", "b"), 1)], ())
    run(harness)
    assert hook.requests[0].json["data"]["text"] == "a\\r\\u2028\\x1b\nb"
