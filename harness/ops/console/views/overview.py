"""The overview page, and the process list that it shares with the system page."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from itertools import groupby
from typing import Any

from markupsafe import Markup

from harness.brokers.postgresql import is_postgresql
from harness.core.durations import format_duration
from harness.core.text import pluralize
from harness.failures.failure import Reason
from harness.ops.alerts.alert import NO_WORKER, is_named
from harness.ops.alerts.alerter import ALERTING
from harness.ops.console.format import BARS, build_url, truncate
from harness.ops.console.summaries import StatusLabel, get_cause_status, is_urgent
from harness.ops.console.view import Rendering, View
from harness.ops.console.views.letters import advise, first_line, get_title
from harness.ops.console.views.waits import format_count, get_error
from harness.ops.jobs.workers import WorkerStatus
from harness.ops.letters.cause_queries import Cause, State
from harness.ops.letters.messages import CauseMessages
from harness.ops.letters.standing import read_standing
from harness.outcomes.state import Wait
from harness.store.dead_letter_search import Filter
from harness.store.monitoring.heartbeats import BEAT, RECEIVER, RELAY, WATCH, Heartbeat, parse_receiver_name
from harness.store.waiting import MAX_COUNTED, RETRY_WAITS, JobFilter
from harness.worker.reporting.queues import QueueState

#: Seconds without a heartbeat after which a process is reported missing.
HEARTBEAT_TIMEOUT = {RELAY: 120.0, RECEIVER: 120.0, BEAT: 240.0}
#: Seconds after which a job that is due but unpublished, or still queued, is a problem.
OVERDUE = 300.0
#: Seconds after which a message in a queue without a worker is urgent.
UNATTENDED = 60.0
#: The number of a task's jobs that make their retries a problem, and the maximum number of such rows.
MANY_RETRIES = 10
MAX_WAIT_PROBLEMS = 5
DAY = 86_400.0
#: Maximum number of causes that are read, and of those in each section that have their own row.
MAX_READ = 200
MAX_CAUSES = 20
#: Maximum number of blocked ordering keys that are counted.
MAX_KEYS = 100
DEAD_LETTER = "dead letter"
MESSAGE = "queued message"
SEVERAL_MESSAGES = "It has several different messages, and this is the newest."


@dataclass(frozen=True, slots=True)
class Item:
    """A row of the overview. `count` is the number of affected `unit`s, and with `is_capped` a lower bound."""

    name: str
    status: StatusLabel
    title: str
    href: str
    detail: str = ""
    do: str = ""
    bars: Sequence[int] = ()
    count: int | None = None
    urgent: bool = True
    is_capped: bool = False
    #: Defaults to waiting jobs or tasks.
    unit: str = ""
    #: The subjects of the alerts about it, or their prefixes.
    subjects: tuple[str, ...] = ()


def overview(view: View) -> Rendering:
    """Show urgent problems, other open causes and live activity."""
    standing = read_standing(view.causes, MAX_READ)
    causes = _without_cancelled(standing.causes)
    bars = view.causes.bars(causes)
    alerts = view.reader.alerting.find_open()
    process_list = processes(view, alerts)
    last = causes[-1] if len(causes) == MAX_READ else None  # its section may have more
    activity = build_activity(view)
    unhealthy = [] if NO_WORKER in alerts else [worker for worker in activity["workers"] if worker.is_unhealthy]
    their_queues = {name for worker in unhealthy for name in worker.queues or ()}
    abandoned = [queue for queue in activity["queues"] or [] if queue.is_unattended and queue.name in their_queues]
    queues = _queue_problems([queue for queue in activity["queues"] or [] if queue not in abandoned])
    # Work that has stopped comes before work that fails.
    now = _worker_problems(view, unhealthy, abandoned)
    # Without workers there is no watch process either, and no alert of its own says so.
    missing = [each for each in process_list if each.silent and not (each.role == WATCH and NO_WORKER in alerts)]
    now += [_describe_missing(view, process) for process in missing]
    now += [item for item in queues if item.urgent]
    now += [*_hung_problems(view, activity["queues"] or []), *_overdue(view), *_missed_problems(view), *_blocked(view)]
    now += _publishing_problems(view)
    now += _list_causes(view, [cause for cause in causes if _is_urgent(view, cause)], bars, last)
    now += [*_retry_problems(view), *_alert_problems(view)]
    now, symptoms = _split_symptoms([*_stall_causes(view, alerts), *now], alerts)
    kept = [cause for cause in causes if not _is_urgent(view, cause) and cause.state is not State.blocked]
    later = symptoms + [item for item in queues if not item.urgent] + _pauses(view)
    later += _list_causes(view, [cause for cause in kept if cause.state is not State.quiet], bars, last)
    later += _quiet(view, [cause for cause in kept if cause.state is State.quiet], bars, last)
    headline, lead = _headline(view, now, later)
    model: dict[str, Any] = {
        "headline": headline,
        "lead": lead,
        "open_count": standing.open_count,
        "now": now,
        "later": later,
        "process_list": process_list,
        "activity": activity,
        "tallest": max((count for item in (*now, *later) for count in item.bars), default=0),
    }
    recent = [act for act in standing.operations if view.clock.age(act.created_at) < DAY]
    model["replays"] = replays = [act for act in recent if act.action == "replay"]
    named = {act.cause_id for act in replays} - {None}
    model["causes"] = {each.id: get_title(each) for each in view.causes.find(ids=named)} if named else {}
    return Rendering("overview.html", model, "overview")


def build_activity(view: View) -> dict[str, Any]:
    """Return the template's model. Service-wide figures are None for a user who cannot see every job."""
    system = view.reader.system
    model: dict[str, Any] = {"workers": view.reader.fleet.find(), "running": view.reader.running.find(with_silent=True)}
    if not view.reader.sees_everything:
        return model | {"queues": None, "throughput": None}
    return model | {"queues": system.queue_states(system.workers()), "throughput": system.throughput(BARS)}


def _without_cancelled(causes: Sequence[Cause]) -> list[Cause]:
    return [cause for cause in causes if cause.state is not State.cancelled]


def _stall_causes(view: View, alerts: Mapping[str, Any]) -> list[Item]:
    """Report the causes that only an alert pass finds."""
    items = []
    for subject, alert in alerts.items():
        if subject == NO_WORKER:
            word = "No worker"
            href = "/workers"
            do = "Start a worker."
        elif subject.startswith("backlog:"):
            word = "Backlog"
            href = "/schedule"
            do = "Add workers, or look for long-running tasks."
        else:
            continue
        status = StatusLabel(word, "red", _since(view, alert["opened_at"]))
        items.append(Item(f"alert-{alert['id']}", status, alert["title"], href, do=do))
    return items


def _split_symptoms(items: Sequence[Item], alerts: Mapping[str, Any]) -> tuple[list[Item], list[Item]]:
    """Return the rows that need attention, and those that a cause explains. `alerts` has the open ones by subject."""
    problems = []
    symptoms = []
    for item in items:
        own = [row for subject, row in alerts.items() if any(is_named(subject, name) for name in item.subjects)]
        causes = [alerts.get(row.get("explained_by")) for row in own]
        if causes and all(causes):
            titles = dict.fromkeys(cause["title"] for cause in causes if cause)
            symptoms.append(replace(item, do=f"Caused by {'; '.join(titles)}.", urgent=False))
        else:
            problems.append(item)
    return problems, symptoms


def _worker_problems(view: View, unhealthy: Sequence[WorkerStatus], abandoned: Sequence[QueueState]) -> list[Item]:
    """Report the unhealthy workers in one row, with the queues that only they consume."""
    if not unhealthy:
        return []
    first = min(unhealthy, key=lambda worker: worker.seen_at)
    title = f"{first.name} is {first.state}" if len(unhealthy) == 1 else f"{len(unhealthy)} workers are unhealthy"
    status = StatusLabel("Unhealthy", "red", Markup("last report {}").format(view.clock.mark(first.seen_at)))
    do = "It may be frozen, killed, or cut off from PostgreSQL or the broker. Check its log, and restart it."
    names = ", ".join(queue.name for queue in abandoned)
    detail = names and f"No other worker consumes the queue{'s' * (len(abandoned) > 1)} {names}."
    waiting = sum(queue.depth or 0 for queue in abandoned) or None
    return [Item("workers", status, title, "/workers", detail, do, count=waiting, unit=MESSAGE)]


def _queue_problems(queues: Sequence[QueueState]) -> list[Item]:
    """Report an unresponsive broker, and queues in which jobs wait without ever failing."""
    if queues and all(queue.depth is None for queue in queues):
        title = "The broker is not responding"
        do = "Check the broker, and the console’s connection to it."
        return [Item("broker", StatusLabel("Unavailable", "red"), title, "/system", do=do)]
    items = []
    for index, queue in enumerate(queues):
        waited = "" if queue.latency is None else f"for {format_duration(queue.latency)}"
        if queue.is_unattended:
            urgent = queue.is_slower_than(UNATTENDED)
            status = StatusLabel("No worker", "red" if urgent else "amber", waited)
            title = f"No worker reports that it consumes the queue {queue.name}"
            do = "Start a worker for it, unless another service consumes it."
        elif urgent := queue.is_slower_than(OVERDUE):
            status = StatusLabel("Slow", "red", waited)
            title = f"Tasks are waiting in the queue {queue.name}"
            do = (
                f"Its {pluralize(queue.workers, 'worker')} cannot keep up. Add workers, or look for long-running tasks."
            )
        else:
            continue
        href = build_url("/jobs", state="queued", queue=queue.name)
        item = Item(f"queue-{index}", status, title, href, do=do, count=queue.depth, urgent=urgent, unit=MESSAGE)
        items.append(replace(item, subjects=(f"unattended:{queue.name}",)))
    return items


def _hung_problems(view: View, queues: Sequence[QueueState]) -> list[Item]:
    """Report the hung jobs, and what waits behind each."""
    depths = {queue.name: queue.depth for queue in queues}
    items = []
    for index, (job, held) in enumerate(view.reader.alerting.find_hung(MAX_CAUSES)):
        queued = 0 if job.reserved is None else job.reserved + (depths.get(job.queue or "") or 0)
        detail = str(job)
        if held:
            detail += f" Its lock, limit or key holds up {format_count(held)} more."
        if queued:
            detail += f" The worker has no free process for {pluralize(queued, 'queued message')}."
        status = StatusLabel("Hung", "red", f"for {format_duration(job.idle)}")
        href = build_url("/jobs", id=job.job_id) if job.job_id else build_url("/jobs", state="running", task=job.task)
        title = f"{job.task}: {f'{view.noun} {truncate(job.job_id, 80)}' if job.job_id else f'a {view.noun}'} is hung"
        do = "Look at its stack. If it is stuck, terminate it."
        items.append(Item(f"hung-{index}", status, title, href, detail, do, count=held + queued))
    return items


def _missed_problems(view: View) -> list[Item]:
    """Report the overdue entries of the beat schedule in one row, since they often share a cause."""
    if not (entries := view.reader.alerting.find_missed()):
        return []
    since = _since(view, min(entry.missed_at for entry in entries if entry.missed_at))
    title = f"{pluralize(len(entries), 'periodic task')} {'is' if len(entries) == 1 else 'are'} overdue"
    names = truncate("; ".join(f"{entry.name}, {entry.schedule}" for entry in entries), 200)
    do = "Check that beat is running, that a worker consumes the queue, and that the task does not fail."
    return [Item("missed", StatusLabel("Overdue", "red", since), title, "/schedule", names, do, subjects=("missed",))]


def _publishing_problems(view: View) -> list[Item]:
    """Report each task whose messages the broker does not accept."""
    if (stuck := view.reader.jobs.count_waiting().get(Wait.broker)) is None:
        return []
    items = []
    for index, (group, example) in enumerate(_add_examples(view, view.reader.jobs.count_by_task(Wait.broker))):
        status = StatusLabel("Not sent", "red", _since(view, group.since))
        title = f"{group.task} cannot be published"
        do = f"Check the broker and its queue {group.queue}. The relay keeps trying."
        item = Item(f"broker-{index}", status, title, _link_to(group), first_line(example.get("relay_error")), do)
        items.append(replace(item, count=group.jobs, is_capped=stuck.is_capped, subjects=("stuck",)))
    return items


def _retry_problems(view: View) -> list[Item]:
    """Report each task that has many failed jobs waiting to run again."""
    waits = view.reader.jobs.count_waiting()
    if sum(waits[kind].jobs for kind in RETRY_WAITS if kind in waits) < MANY_RETRIES:
        return []
    groups = [group for group in view.reader.jobs.count_retries() if group.jobs >= MANY_RETRIES]
    items = []
    for index, (group, example) in enumerate(_add_examples(view, groups)):
        status = StatusLabel("Retrying", "red", _since(view, group.since))
        title = f"{group.task} is failing and being retried"
        do = "Fix the cause, or pause the task before its attempts run out."
        item = Item(f"attempt-{index}", status, title, _link_to(group), first_line(get_error(example)), do)
        items.append(replace(item, count=group.jobs, is_capped=group.kind in waits and waits[group.kind].is_capped))
    return items


def _add_examples(view: View, groups: Sequence[Any]) -> list[tuple[Any, dict[str, Any]]]:
    """Pair each of the first groups of waiting jobs with one of its rows."""
    groups = groups[:MAX_WAIT_PROBLEMS]
    which = JobFilter(row_ids=tuple(group.example for group in groups))
    examples = {row["cursor"][1]: row for row in view.reader.jobs.find(which, payload=False)} if groups else {}
    pairs = []
    for group in groups:
        example = examples.get(group.example, {})
        if example.get("kind") not in (RETRY_WAITS if group.kind in RETRY_WAITS else [group.kind]):  # it has moved on
            others = view.reader.jobs.find(JobFilter((Wait(group.kind),), task=group.task), limit=1, payload=False)
            example = next(iter(others), {})
        pairs.append((group, example))
    return pairs


def _link_to(group: Any) -> str:
    return build_url("/jobs", task=group.task, **{"for": group.kind})


def _pauses(view: View) -> list[Item]:
    if not (pauses := view.reader.pausing.find()):
        return []
    names = truncate(", ".join(f"{each.what} {each.name}" for each in pauses), 200)
    title = pluralize(len(pauses), "active pause")
    return [Item("paused", StatusLabel("Paused", "amber"), title, "/inbox", names, urgent=False)]


def _is_urgent(view: View, cause: Cause) -> bool:
    # Blocked keys share one row.
    return is_urgent(cause, view.reader.harness.settings) and cause.state is not State.blocked


def _headline(view: View, now: Sequence[Item], later: Sequence[Item]) -> tuple[str, str]:
    kept = "Dead letters are kept until they are replayed or discarded."
    if now:
        return f"{pluralize(len(now), 'problem')} {'needs' if len(now) == 1 else 'need'} attention", kept
    if view.reader.tenants.names == frozenset():
        return "No access to any tenant", "This page cannot show whether tasks are failing."
    if later:
        return "Nothing urgent", kept
    if count := sum(cause.open for cause in _without_cancelled(view.causes.find(muted=True, limit=MAX_READ))):
        return "Nothing urgent", f"Muted causes have {pluralize(count, 'open dead letter')}."
    newest = view.reader.letters.find(Filter(unresolved=True), limit=1, payload=False).rows
    if newest and newest[0].reason != Reason.revoked:
        return "New dead letters", "They will appear here in a few seconds."
    if not view.reader.sees_everything:
        return f"No problems in the {view.noun}s you can see", f"Other {view.noun}s may be failing."
    if not view.reader.system.heartbeats():
        return "No worker has been seen", "There are no open dead letters, but nothing has sent a heartbeat."
    if newest:
        return "All clear", f"The only open dead letters are those of cancelled {view.noun}s."
    return "All clear", "No open dead letters, blocked ordering keys or missing processes."


def _describe_cause(view: View, cause: Cause, bars: Sequence[int], *, is_mixed: bool) -> Item:
    status = get_cause_status(cause, view.clock, bars)
    urgent = is_urgent(cause, view.reader.harness.settings)
    do = advise(view, cause).do if cause.pending or cause.retries else ""
    title = get_title(cause)
    detail = Markup("{} {}").format(SEVERAL_MESSAGES, status.rest) if is_mixed else status.rest
    item = Item(f"cause-{cause.id}", status, title, f"/causes/{cause.id}", detail, do, bars, cause.open, urgent)
    return replace(item, unit=DEAD_LETTER)


def _list_causes(view: View, causes: Sequence[Cause], bars: dict[int, list[int]], last: Cause | None) -> list[Item]:
    """Give the first causes a row each, and the others one together. `last` is the cause at which reading stopped."""
    mixed = CauseMessages(view.reader, view.causes).find_mixed(causes[:MAX_CAUSES])
    items = [
        _describe_cause(view, cause, bars.get(cause.id, []), is_mixed=cause.id in mixed)
        for cause in causes[:MAX_CAUSES]
    ]
    if rest := causes[MAX_CAUSES:]:
        urgent = _is_urgent(view, rest[0])
        is_capped = rest[-1] is last
        status = StatusLabel("More", "red" if urgent else "amber")
        title = ("At least " if is_capped else "") + pluralize(len(rest), "other cause")
        name = f"more-{rest[0].state}"
        count = sum(cause.open for cause in rest)
        items.append(
            Item(name, status, title, "/causes", count=count, urgent=urgent, is_capped=is_capped, unit=DEAD_LETTER)
        )
    return items


def _quiet(view: View, quiet: Sequence[Cause], bars: dict[int, list[int]], last: Cause | None) -> list[Item]:
    """Collapse several quiet causes into one row."""
    if len(quiet) < 2:
        return _list_causes(view, quiet, bars, last)
    is_capped = quiet[-1] is last
    newest = max(quiet, key=lambda cause: (cause.died_at is not None, cause.died_at))
    jobs = list(dict.fromkeys(cause.task for cause in quiet))
    names = ", ".join(jobs[:3]) + (f" and {pluralize(len(jobs) - 3, 'other task')}" if len(jobs) > 3 else "")
    together = [sum(each) for each in zip(*(bars.get(cause.id, []) for cause in quiet), strict=False)]
    status = StatusLabel("Quiet", "", _since(view, newest.died_at))
    title = f"{'At least ' * is_capped}{pluralize(len(quiet), 'cause')} with no recent failures"
    item = Item(
        "quiet",
        status,
        title,
        "/causes",
        f"{names}.",
        bars=together,
        count=sum(cause.open for cause in quiet),
        urgent=False,
        is_capped=is_capped,
        unit=DEAD_LETTER,
    )
    return [item]


def _since(view: View, at: datetime | None) -> str:
    return Markup("since {}").format(view.clock.mark(at))


def _blocked(view: View) -> list[Item]:
    keys = view.reader.jobs.blocked_keys(limit=MAX_KEYS, with_jobs=True)
    if not keys:
        return []
    longest = keys[0]
    behind = sum(key["waiting"] for key in keys)
    name = longest["ordering_key"] or "a hidden key"
    rows = view.reader.letters.find(Filter(ids=(longest["letter_id"],)), payload=False).rows
    title = "1 ordering key is blocked by a dead letter"
    if len(keys) > 1:
        title = f"{len(keys)}{'+' * (len(keys) == MAX_KEYS)} ordering keys are blocked by dead letters"
    status = StatusLabel("Blocked", "red", _since(view, longest["since"]))
    error = first_line(rows[0].error_message) if rows else ""
    detail = f"Oldest is {name}: {error or longest['task']}"
    do = "Replay or discard the dead letter to release the jobs behind it."
    is_capped = len(keys) == MAX_KEYS or any(key["waiting"] >= MAX_COUNTED for key in keys)
    return [Item("blocked", status, title, "/inbox", detail, do, count=behind, is_capped=is_capped)]


def _overdue(view: View) -> list[Item]:
    relay = view.reader.jobs.count_waiting().get(Wait.relay)
    due, late = view.reader.jobs.count_late() if relay and relay.late >= OVERDUE else (0, 0.0)
    if late < OVERDUE:
        return []
    title = f"{format_count(due)} {'job is' if due == 1 else 'jobs are'} due but not published"
    detail, do = "The relay is not publishing due jobs.", "Check the relay’s heartbeat and log."
    if is_postgresql(view.reader.harness.app.conf):
        title = title.replace("published", "started")
        detail, do = "No worker is taking due jobs.", "Check the workers of their queues."
    status = StatusLabel("Not sent", "red", f"for {format_duration(late)}")
    href = "/jobs?for=relay"
    is_capped = due >= MAX_COUNTED
    return [
        Item("overdue", status, title, href, detail, do, count=due, is_capped=is_capped, subjects=("silent:relay",))
    ]


def _alert_problems(view: View) -> list[Item]:
    """Report a modified audit log, a failing alert loop and undelivered alerts."""
    opened, undelivered = view.reader.alerting.summary()
    items = []
    if "audit" in opened:
        status = StatusLabel("Changed", "red", _since(view, opened["audit"]))
        title = "The audit log was changed"
        do = "Take a backup, then verify the whole log: celery -A yourapp harness audit verify"
        items.append(Item("audit", status, title, "/audit", "An entry does not match its seal.", do))
    if ALERTING in opened:
        status = StatusLabel("Failing", "red", _since(view, opened[ALERTING]))
        do = "Check the log of the watch process."
        items.append(Item(ALERTING, status, "The alert loop is failing", "/system", "No alerts are sent.", do))
    for channel, count, error in undelivered:
        title = f"{pluralize(count, 'alert')} did not reach {channel}"
        do = "Fix the channel. Delivery is retried automatically."
        status = StatusLabel("Not sent", "red")
        items.append(Item(f"alerts-{channel}", status, title, "/system", truncate(error, 200), do))
    return items


# -- processes ---------------------------------------------------------------------------------------------------------

#: The impact of a missing process, and the fix.
IMPACT = {
    RELAY: ("Retries and replays are not sent.", "Start a worker, or a relay."),
    RECEIVER: ("Messages from its source are not ingested.", "Start a worker, or a receiver."),
    BEAT: ("Periodic tasks are not sent. Retries and maintenance continue.", "Start beat again."),
}


@dataclass(frozen=True, slots=True)
class Process:
    """Processes of one kind. `at` is their latest heartbeat."""

    role: str
    what: str
    at: datetime
    silent: bool
    names: list[str]

    @property
    def impact(self) -> tuple[str, str]:
        """The effect of their absence, and the fix."""
        return IMPACT.get(self.role, ("", "Start it again."))


def processes(view: View, alerts: Mapping[str, Any]) -> list[Process]:
    """Group heartbeats by role and source, missing processes first. `alerts` has the open ones by subject."""
    # The alert judges beat by its own heartbeat, and can open before its maintenance tasks are overdue.
    lacks_beat = any(is_named(subject, f"silent:{BEAT}") for subject in alerts)
    found = []
    heartbeats = sorted(view.reader.system.heartbeats(), key=_kind)
    for (role, source), group in groupby(heartbeats, key=_kind):
        beats = sorted(group, key=lambda heartbeat: heartbeat.age)
        fresh = [heartbeat.name for heartbeat in beats if heartbeat.age <= HEARTBEAT_TIMEOUT.get(role, 120.0)]
        silent = not fresh or (role == BEAT and lacks_beat)
        what = {RELAY: pluralize(len(fresh) or 1, "relay"), BEAT: "Beat"}.get(role, role.capitalize())
        if role == RELAY and is_postgresql(view.reader.harness.app.conf):  # a worker does its periodic work
            what = "Queue upkeep"
        if role == RECEIVER:
            what = f"Receiver of {source}"
        at = view.clock.now - timedelta(seconds=beats[0].age)
        found.append(Process(role, what, at, silent, [] if role == BEAT else sorted(fresh)))
    return sorted(found, key=lambda process: not process.silent)


def _kind(heartbeat: Heartbeat) -> tuple[str, str]:
    return heartbeat.role, parse_receiver_name(heartbeat.name)[0] if heartbeat.role == RECEIVER else ""


def _describe_missing(view: View, process: Process) -> Item:
    means, do = process.impact
    if process.role == RELAY and is_postgresql(view.reader.harness.app.conf):
        means, do = "No worker is looking after the queues.", "Start a worker."
    age = format_duration(view.clock.age(process.at))
    what = "The relay" if process.what == "1 relay" else process.what
    title = f"{what} has not been seen for {age}"
    subjects = (f"silent:{process.role}",)
    status = StatusLabel("No heartbeat", "red", _since(view, process.at))
    return Item(f"silent-{process.role}", status, title, "/system", means, do, subjects=subjects)
