"""Checks of the worker's consumer and pool, and of the heartbeats of beat, relays and receivers."""

import json
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any

from celery.worker.consumer import Consumer as CeleryConsumer
from kombu.utils.imports import symbol_by_name

from harness.brokers.postgresql import is_postgresql
from harness.core.task_names import DISCARD, REPLAY
from harness.ops.checks.facts import Facts
from harness.ops.checks.finding import NOTE, AtStartup, Diagnosis, Observation, Severity, check
from harness.runtime import JobBase
from harness.store.monitoring.heartbeats import BEAT, BEAT_ITSELF, RECEIVER, RELAY, WATCH, parse_receiver_name
from harness.worker.consumer import Consumer

_PICKLE = "application/x-python-serialize"
#: Seconds for which a heartbeat counts as recent. One is written every 15 seconds.
MAX_HEARTBEAT_AGE = 60.0
NO_TABLE: Observation = (
    Diagnosis(Severity.unknown, "", ""),
    "The tables are missing or outdated, or the role cannot read the presence table.",
)


@check(
    "`worker_consumer`",
    Diagnosis(
        Severity.broken,
        means="Undecodable messages and unknown tasks are logged and dropped.",
        do="Do not set worker_consumer, or derive the class from harness.worker.consumer.Consumer.",
    ),
)
def consumer_class(facts: Facts) -> Iterator[Observation]:
    name = facts.conf.get("worker_consumer")
    used = symbol_by_name(name) if name else CeleryConsumer
    if not (isinstance(used, type) and issubclass(used, Consumer)):
        yield f"worker_consumer is {name}."


@check(
    "`accept_content`",
    Diagnosis(
        Severity.warning,
        means="With pickle, anyone who can write to the broker can run code in the workers. YAML converts some "
        "strings to numbers, dates and booleans.",
        do='Set accept_content = ["json"] when no other messages are left in the queues.',
    ),
)
def accept_content(facts: Facts) -> Iterator[Observation]:
    for kind in ("pickle", "yaml"):
        if any(kind in str(name) or (kind, str(name)) == ("pickle", _PICKLE) for name in facts.conf.accept_content):
            yield f"Workers accept {kind}."


@check(
    '`worker_pool`, `effects="external"` of a job',
    Diagnosis(
        Severity.broken,
        means="Jobs are not supported on gevent, eventlet or custom pools, except that those with atomic=False run on "
        "gevent. The database driver blocks green threads, which stops the worker's heartbeats.",
        do="Route jobs to a queue that this worker does not consume (-Q), or use prefork: "
        "celery -A yourapp worker -P prefork",
    ),
    EXTERNAL := Diagnosis(
        Severity.broken,
        means="Only prefork enforces hard time limits. In another pool a handler could outlive its claim, so a "
        "replay would repeat the call.",
        do="Run these jobs on a worker with the prefork pool: celery -A yourapp worker -P prefork",
    ),
    NO_LIMITS := Diagnosis(
        Severity.warning,
        means="The solo and threads pools enforce no hard time limits. A crashing job ends the whole worker, which "
        "counts as a delivery for all its jobs.",
        do="Use the prefork pool.",
    ),
)
def pool(facts: Facts) -> Iterator[Observation]:
    if facts.pool == "prefork" or not (jobs := _consumed_jobs(facts)):
        return
    if facts.pool in ("solo", "thread"):
        yield NO_LIMITS, "The pool is solo." if facts.pool == "solo" else "The pool is threads."
    elif unsupported := [task for task in jobs if task.spec.atomic or facts.pool != "gevent"]:
        yield f"The pool is {facts.pool}, and {facts.find_consumed()[0]} the queue of job {unsupported[0].name}."
    if external := [task.name for task in jobs if task.effects == "external" and task.spec.atomic]:
        yield EXTERNAL, f"The pool is {facts.pool}, and there are jobs with external effects: {', '.join(external)}."


@check(
    "`harness_external_queues`",
    Diagnosis(
        Severity.warning,
        means="The relay deletes a job's row when it sends it there, so retries on this app's workers never end.",
        do="Remove the queue from harness_external_queues, or leave it out of the workers' queues (-Q).",
    ),
)
def external_queues(facts: Facts) -> Iterator[Observation]:
    who, consumed = facts.find_consumed()
    for name in sorted(consumed.intersection(facts.settings.external_queues)):
        yield f"{who[0].upper()}{who[1:]} the external queue {name!r}."


@check(
    "`task_routes`, `task_default_queue`, `-Q`",
    Diagnosis(
        Severity.warning,
        means="If you send it, it waits until a worker reads that queue. The CLI, the console and "
        "harness.dead_letters() do not need it.",
        do='Unless such a worker is about to start, add this to task_routes: "harness.*": {"queue": "QUEUE"}',
    ),
    start=AtStartup.logs,
    part="database",
)
def replay_route(facts: Facts) -> Iterator[Observation]:
    running = facts.server.consumed
    if running is None and facts.server.has_workers:  # their queues are unknown
        return
    consumed = facts.find_consumed()[1] | (running or frozenset())
    find_queue = _build_queue_finder(facts)
    unread: dict[str, list[str]] = {}
    for name in (REPLAY, DISCARD):
        if consumed and (queue := find_queue(facts.harness.app.tasks[name])) and queue not in consumed:
            unread.setdefault(queue, []).append(name)
    for queue, names in unread.items():
        (diagnosis,) = replay_route.diagnoses
        yield (
            replace(diagnosis, do=diagnosis.do.replace('"QUEUE"', json.dumps(min(consumed)))),
            f"No running worker reads the queue {queue!r}, which receives a message to {' or '.join(names)}.",
        )


def _build_queue_finder(facts: Facts) -> Callable[[Any], str | None]:
    """Return a function that gives the queue of a task's default route, or None if that is unknown."""
    amqp = facts.harness.app.amqp
    # Routing adds missing queues, so work on a copy.
    router = amqp.Router(amqp.Queues(list(amqp.queues.values())), create_missing=True)

    def find_queue(task: Any) -> str | None:
        try:
            route = router.route(dict(task._get_exec_options()), task.name, (), {}, task)
        except Exception:  # a custom router may need the call's arguments
            return None
        return str(route["queue"].name) if "queue" in route else None

    return find_queue


def _consumed_jobs(facts: Facts) -> list[JobBase]:
    """Return the jobs whose default route may lead to a queue that this worker consumes."""
    find_queue = _build_queue_finder(facts)
    return [task for task in facts.jobs() if find_queue(task) in {None, *facts.find_consumed()[1]}]


@check(
    "`worker_cancel_long_running_tasks_on_connection_loss`",
    Diagnosis(
        Severity.warning,
        means="When the connection to the broker breaks, running jobs are killed and restarted. Each time counts as "
        "a delivery. After harness_max_deliveries the job is dead (crashed).",
        do="Set it to False. Then the job commits, and its next delivery is a duplicate.",
    ),
)
def cancel_on_connection_loss(facts: Facts) -> Iterator[Observation]:
    if facts.conf.worker_cancel_long_running_tasks_on_connection_loss:
        yield "worker_cancel_long_running_tasks_on_connection_loss is on."


@check(
    "beat, `harness_prune_every`, `harness_replay_every`",
    Diagnosis(
        Severity.warning,
        means="Without beat or a watch process, nothing is pruned and `can_replay` is never called. Retries continue.",
        do='Set harness_watch = "worker", or run beat: celery -A yourapp beat',
    ),
    BEAT_STOPPED := Diagnosis(
        Severity.warning,
        means="Scheduled tasks are not sent. Watch processes still run the harness's maintenance.",
        do="Restart beat. If you removed it on purpose, pass --accept beat-seen until its heartbeat expires in 7 days.",
    ),
    start=AtStartup.skipped,
    part="database",
)
def beat_seen(facts: Facts) -> Iterator[Observation]:
    every = [s for s in (facts.settings.prune_every, facts.settings.replay_every) if s is not None]
    if not every:
        return
    if facts.server.heartbeats is None:
        yield NO_TABLE
        return
    ages = [heartbeat.age for heartbeat in facts.server.heartbeats if heartbeat.role == BEAT]
    task_ages = [each.age for each in facts.server.heartbeats if each.role == BEAT and each.name != BEAT_ITSELF]
    is_watched = any(
        heartbeat.role == WATCH and heartbeat.age <= MAX_HEARTBEAT_AGE for heartbeat in facts.server.heartbeats
    )
    is_optional = facts.server.has_maintenance and (is_watched or facts.settings.watch != "off")
    if not ages and is_optional:
        yield NOTE, "No beat was seen. Watch processes run the maintenance tasks."
    elif not ages:
        yield "No beat was ever seen."
    elif min(ages) > 3 * min(every) + 60:
        what = f"No beat was seen for {min(ages):.0f} s. Its tasks should run every {min(every):g} s."
        yield (BEAT_STOPPED, what) if is_optional else what
    elif not any(age <= 3 * min(every) + 60 for age in task_ages):
        what = "Beat's maintenance tasks have not run recently: it has just started, or its scheduler omits them."
        if is_optional:
            yield NOTE, f"{what} Watch processes run them instead."
        else:
            yield what


@check(
    "`harness_relay`, relay heartbeats",
    Diagnosis(
        Severity.broken,
        means="Retries, replays and enqueued jobs stay in the inbox.",
        do='Run `celery -A yourapp harness relay`, or set harness_relay = "worker".',
    ),
    start=AtStartup.skipped,
    part="database",
)
def relay_seen(facts: Facts) -> Iterator[Observation]:
    server = facts.server
    if server.heartbeats is None:
        yield NO_TABLE
        return
    ages = [heartbeat.age for heartbeat in server.heartbeats if heartbeat.role == RELAY]
    if ages and min(ages) <= MAX_HEARTBEAT_AGE:
        return
    seen = f"No relay was seen for {min(ages):.0f} s" if ages else "No relay was ever seen"
    if is_postgresql(facts.conf):
        yield NOTE, "No worker of this service was seen recently."
        return
    due = "1 job is due" if server.overdue == 1 else f"{server.overdue} jobs are due"
    waiting = f"; {due}, the oldest for {server.overdue_by:.0f} s" if server.overdue else ""
    if facts.settings.relay == "off":
        yield f'{seen}, and harness_relay = "off"{waiting}.'
    elif server.overdue and server.overdue_by > 60:
        yield f"{seen}{waiting}. Workers elect one of them to run it, so no worker of this service is running."
    else:
        yield NOTE, f"{seen}. Workers elect one of them to run it."


@check(
    "`harness.source(…)`, `harness_receive`, receiver heartbeats",
    Diagnosis(
        Severity.warning,
        means="The source's messages are not ingested, so their jobs do not run.",
        do='Run `celery -A yourapp harness receive`, or a worker with harness_receive = "worker". If one is '
        "running, check its log.",
    ),
    start=AtStartup.skipped,
    part="database",
)
def receiver_seen(facts: Facts) -> Iterator[Observation]:
    sources = facts.harness.sources
    heartbeats = facts.server.heartbeats
    if not sources:
        return
    if heartbeats is None:
        yield NO_TABLE
        return
    receivers = [
        (*parse_receiver_name(heartbeat.name), heartbeat.age) for heartbeat in heartbeats if heartbeat.role == RECEIVER
    ]
    alive = []
    for name in sources:
        seen = [(age, host) for source, host, age in receivers if source == name]
        age, host = min(seen, default=(0.0, ""))
        if seen and age <= MAX_HEARTBEAT_AGE:
            alive.append(f"{name} on {host}")
            continue
        when = f"was seen for {age:.0f} s (the last on {host})" if seen else "was ever seen"
        off = '; harness_receive = "off"' if facts.settings.receive == "off" else ""
        yield f"No receiver of the source {name!r} {when}{off}."
    if len(alive) == len(sources):
        yield NOTE, f"Seen: {', '.join(alive)}."
