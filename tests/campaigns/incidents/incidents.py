"""Each function plays one incident, and returns the sequences of notifications that would be right."""

import time
from collections.abc import Callable

from harness.outcomes.totals import MIN_RUNS
from harness.worker.reporting.queues import measure_queues
from tests.campaigns.incidents.service import Site
from tests.campaigns.incidents.times import MARGIN, SCALE, UNATTENDED

Right = list[list[str]]
INCIDENTS: dict[str, Callable[[Site], Right]] = {}
NOTHING: Right = [[]]


def incident(play: Callable[[Site], Right]) -> Callable[[Site], Right]:
    INCIDENTS[play.__name__] = play
    return play


def one_alert(subject: str, severity: str) -> Right:
    return [[f"opened {subject} {severity}", f"closed {subject} {severity}"]]


def _lose_workers(site: Site) -> Right:
    site.kill_workers()
    site.wait_for("opened silent:worker")
    pings = len(site.monitor.requests)
    time.sleep(MARGIN)
    assert len(site.monitor.requests) > pings, "the stand-in keeps the heartbeat going"
    site.start_workers()
    return one_alert("silent:worker", "urgent")


@incident
def workers_die(site: Site) -> Right:
    site.start()
    return _lose_workers(site)


@incident
def workers_die_beside_the_console(site: Site) -> Right:
    site.start(stand_in="console")
    return _lose_workers(site)


@incident
def workers_die_with_their_beat(site: Site) -> Right:
    site.start(stand_in="console", embeds_beat=True)
    return _lose_workers(site)


@incident
def workers_restart_without_a_stand_in(site: Site) -> Right:
    site.start(stand_in=None)
    site.kill_workers()
    time.sleep(UNATTENDED + MARGIN / 2)
    site.start_workers()
    return NOTHING


@incident
def backlog(site: Site) -> Right:
    site.start()
    site.send("work", times=120 * site.setup.workers, seconds=10 / SCALE)
    if (site.setup.kind, site.setup.broker) == ("jobs", "harness"):  # the periodic jobs do not wait behind the backlog
        site.wait_until(lambda: measure_queues(site.harness, ["celery"])[0].depth == 0, "the backlog has drained")
        return NOTHING
    site.wait_for("opened backlog")
    text = site.hook.requests[0].json["data"]["text"]
    assert all(entry in text for entry in ("digest", "sync", "ignored")), text
    time.sleep(MARGIN / 2)
    (site.folder / "freed").touch()
    return one_alert("backlog:celery", "normal")


@incident
def beat_dies(site: Site) -> Right:
    site.start()
    site.beat.kill()
    site.wait_for("opened silent:beat")
    time.sleep(MARGIN)
    site.start_beat()
    return one_alert("silent:beat:harness.replay", "urgent")


@incident
def beat_hangs(site: Site) -> Right:
    site.start()
    sent = "SELECT count(*) FROM core.presence WHERE role = 'beat' AND name = 'harness.replay'"
    site.wait_until(lambda: site.one(sent), "beat has sent a maintenance task")
    (site.folder / "blocked").touch()
    site.wait_for("opened silent:beat")
    (site.folder / "blocked").unlink()
    return one_alert("silent:beat:harness.replay", "urgent")


@incident
def named_queues_only(site: Site) -> Right:
    """The periodic tasks that end with `Ignore` or `replace()` run here, as in every other incident."""
    site.start(queue="main")
    time.sleep(UNATTENDED)
    site.wait_until(lambda: measure_queues(site.harness, ["celery"])[0].depth == 0, "the unread queue is empty")
    beats = site.one("SELECT array_agg(name) FROM core.presence WHERE role = 'beat'")
    assert beats == [""], f"beat's heartbeats are {beats}"
    return NOTHING


@incident
def expected_error(site: Site) -> Right:
    site.start()
    site.send("charge")
    site.wait_for("opened cause")
    site.command("dead-letters", "discard", "1", "--note", "declined")
    return one_alert("cause:1", "normal")


@incident
def long_task_on_solo_workers(site: Site) -> Right:
    site.start(pool="solo")
    site.send("work", times=site.setup.workers, seconds=200 / SCALE)
    time.sleep(200 / SCALE + MARGIN / 2)
    backlogs = [one_alert(f"backlog:{queue}", "normal")[0] for queue in ("celery", "reports")]
    return [[], *backlogs, *_overlap(backlogs)]


def _overlap(alerts: Right) -> Right:
    return [[*opened, *closed] for opened in _orders(alerts, 0) for closed in _orders(alerts, 1)]


def _orders(alerts: Right, index: int) -> Right:
    events = [alert[index] for alert in alerts]
    return [events, events[::-1]]


@incident
def long_import_after_one_short_run(site: Site) -> Right:
    site.start()
    site.send("work")
    site.wait_until(lambda: site.one("SELECT count(*) FROM core.task_durations WHERE task = 'work'"), "its duration")
    site.send("work", seconds=420 / SCALE)
    time.sleep(420 / SCALE)
    return NOTHING


@incident
def hung_run(site: Site) -> Right:
    site.start()
    site.send("work", times=MIN_RUNS)
    site.send("work", seconds=3600)
    site.wait_for("opened hung")
    (site.folder / "freed").touch()
    return one_alert("hung:work", "normal")


@incident
def periodic_task_fails(site: Site) -> Right:
    site.start()
    (site.folder / "broken").touch()
    site.wait_until(lambda: site.one("SELECT count(*) FROM core.alerts WHERE subject = 'missed:sync'"), "overdue")
    time.sleep(MARGIN / 2)
    (site.folder / "broken").unlink()
    site.wait_until(lambda: site.one("SELECT closed_at FROM core.alerts WHERE subject = 'missed:sync'"), "a success")
    site.command("dead-letters", "discard", "--task", "sync", "--yes", "--note", "the next run has caught up")
    return one_alert("cause:1", "urgent")


@incident
def queue_loses_its_workers(site: Site) -> Right:
    site.start()
    site.sender.control.cancel_consumer("reports")
    site.wait_for("opened unattended")
    site.sender.control.add_consumer("reports")
    return one_alert("unattended:reports", "normal")


@incident
def workers_stop_consuming(site: Site) -> Right:
    site.start()
    site.sender.control.broadcast("block_event_loop")
    subjects = ("unattended:celery", "unattended:reports")
    for subject in subjects:
        site.wait_for(f"opened {subject}")
    (site.folder / "freed").touch()
    return _overlap([one_alert(subject, "normal")[0] for subject in subjects])


@incident
def postgresql_outage(site: Site) -> Right:
    site.start()
    site.postgres.stop()
    time.sleep(MARGIN / 2)
    pings = len(site.monitor.requests)
    time.sleep(UNATTENDED)
    assert len(site.monitor.requests) == pings, "the outside monitor notices"
    site.postgres.start()
    site.wait_until(lambda: len(site.monitor.requests) > pings, "the heartbeat resumes")
    return NOTHING


@incident
def broker_outage(site: Site) -> Right:
    site.start()
    site.redis.stop()
    site.wait_for("opened broker")
    time.sleep(MARGIN)
    site.redis.start()
    return one_alert("broker", "urgent")
