"""One pass of each loop that a process of the harness repeats."""

import copy
from collections.abc import Callable
from datetime import UTC, datetime
from types import SimpleNamespace

from harness import Harness
from harness.core.task_names import PRUNE
from harness.delivery.renewal import Renewer
from harness.features.history.batches import PackedRuns
from harness.features.history.recorder import HistoryRecorder
from harness.features.sources.intake import Intake
from harness.features.tracking.writer import Writer
from harness.ops import watch
from harness.ops.alerts.alerter import evaluate, watch_alerts
from harness.ops.alerts.missed import ScheduleWatcher
from harness.ops.audit.seals import seal
from harness.ops.beat import BeatReporter
from harness.ops.letters.causes import count_causes
from harness.ops.metrics.health import check_health
from harness.ops.periodic.overdue import run_if_overdue
from harness.ops.periodic.tasks import MaintenanceTasks
from harness.ops.watch import WatchSurvey
from harness.transport.broadcasts import Broadcasts
from harness.transport.feed import Feed
from harness.transport.routing import Router
from harness.worker.reporting.activity import WorkerActivity
from harness.worker.sidecars.election import Candidate
from harness.worker.sidecars.relay import build_relay
from tests.ops.metrics.scraping import scrape

Pass = Callable[[Harness], object]


def run_watch(harness: Harness) -> None:
    for routine in watch.ROUTINES:
        copy.copy(routine.run)(harness)  # some remember their last pass
    WatchSurvey(harness)._may_have()
    ScheduleWatcher()(harness)
    run_if_overdue(harness, PRUNE)


def run_tasks(harness: Harness) -> None:
    tasks = MaintenanceTasks(harness)
    tasks.alert()
    assert not tasks.prune()["failed"]
    tasks.sweep("beat", is_scheduled=True)
    tasks.seal()


def run_relay(harness: Harness) -> None:
    relay = build_relay(harness)
    relay.send_heartbeat()
    relay.survey.read()
    relay.maintain()
    relay.senders.step()
    relay.dispatcher.prefilter.review()
    assert relay.step()
    with harness.database.begin("forget_batch") as session:  # or the next relay might recover it
        relay.dispatcher._last_batch.forget(session)


def run_feed(harness: Harness) -> None:
    feed = Feed(harness, lambda *_: None, lambda _: None)
    feed.queues = frozenset(["payments"])
    feed.keep_alive()
    while len(kinds := {lease.is_message for lease in feed.get_held()}) < 2:
        feed.prefetch += 10
        assert feed._lease(10, 1.0)[0], kinds
    feed.note_outage()  # so that it renews the leases now
    feed.keep_alive()
    feed.end()
    Router(harness)()
    broadcasts = Broadcasts(harness)
    position, _ = broadcasts.read("celeryev", None)
    broadcasts.read("celeryev", position)


def run_worker(harness: Harness) -> None:
    candidate = Candidate(harness, "w1")
    candidate.follow(candidate.read().leases, is_starting=True)
    candidate.resign()
    Writer(harness, "w1").flush()
    assert Renewer(harness.shared, harness.store.holders, 30.0)._renew({1}, quiet=False)
    activity = WorkerActivity()
    activity.open()
    activity.publish(SimpleNamespace(app=harness.app, hostname="w1", pool=None, concurrency=1), ())
    activity.report(harness)
    recorder = HistoryRecorder(harness)
    recorder._batches.append(PackedRuns.of([], datetime.now(UTC), []))
    recorder._write([*recorder._batches])


def run_receiver(harness: Harness) -> None:
    Intake._ping(SimpleNamespace(harness=harness))


def run_beat(harness: Harness) -> None:
    BeatReporter(harness)._report(harness)


def catch_up(harness: Harness) -> None:
    """Do what new rows cause once: count and seal them."""
    count_causes(harness.database, harness.store, harness.settings.service)
    seal(harness.database, harness.store)
    evaluate(harness)
    scrape(harness)


#: The passes, by the broker's URL.
PASSES: dict[str, list[Pass]] = {
    "memory://": [run_watch, run_tasks, scrape, check_health, run_relay, run_worker, run_receiver, run_beat],
    "harness://": [watch_alerts, scrape, check_health, run_feed],
}
