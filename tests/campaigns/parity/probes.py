"""The probes that run on each broker. Each returns its observations, and lists the Celery names that it covers."""

import threading
import warnings
from contextlib import closing
from datetime import UTC, date, datetime
from decimal import Decimal
from uuid import UUID

from celery import Celery, chord
from celery.app.task import Context
from celery.contrib.migrate import republish
from celery.utils.nodenames import worker_direct
from celery.worker.request import Request
from kombu import Exchange
from kombu.transport.virtual import UndeliverableWarning

from tests.campaigns.parity.classes import DIFFERENCES, INDEPENDENT
from tests.campaigns.parity.names import expand, list_attributes
from tests.campaigns.parity.program import ORDERS
from tests.campaigns.parity.stack import NAME
from tests.rigs.servers import run_sql

PROBES = {}
PAST = datetime(2020, 1, 1, tzinfo=UTC)
FUTURE = datetime(2100, 1, 1, tzinfo=UTC)
_UNCOMPARED = INDEPENDENT.union(*(each.names for each in DIFFERENCES))
ATTRIBUTES = [
    name for name in list_attributes(Context) + list_attributes(Request) if f"request:{name}" not in _UNCOMPARED
]


def probe(**kinds):
    def register(function):
        PROBES[function] = expand(**kinds)
        return function

    return register


def describe(seen):
    """Return a request's attributes, without the IDs of its sender and the spelling of a false `redelivered`."""
    info = seen["delivery_info"]
    changed = {"delivery_info": info | {"redelivered": bool(info.get("redelivered"))}}
    changed |= {name: bool(seen.get(name)) for name in ("reply_to", "task")}
    changed["body"] = bool(seen.get("body"))  # it may be compressed, or hold the sender's ID
    return {name: value for name, value in (seen | changed).items() if name in ATTRIBUTES}


def route_of(seen):
    return describe(seen)["delivery_info"]


@probe(
    request=" ".join(ATTRIBUTES),
    option="args kwargs task_id eta expires group_id group_index retries reply_to time_limit soft_time_limit root_id "
    "parent_id shadow replaced_task_nesting headers delivery_mode mandatory immediate retry retry_policy timeout "
    "confirm_timeout expiration",
)
def request_attributes(stack):
    headers = {"text": "ü", "day": date(2026, 3, 1), "time": PAST, "price": Decimal("1.5"), "id_": UUID(int=1)}
    headers |= {"bytes": b"\xff", "nested": {"list": [1, None, {"day": date(2026, 3, 1)}]}}
    options = {"eta": PAST, "expires": FUTURE, "group_id": "group", "group_index": 3, "retries": 1, "shadow": "alias"}
    options |= {"time_limit": 600, "soft_time_limit": 500, "root_id": "root", "parent_id": "parent", "headers": headers}
    options |= {"replaced_task_nesting": 2, "reply_to": "caller", "delivery_mode": 1, "timeout": 60}
    options |= {"mandatory": True, "immediate": False, "confirm_timeout": 60, "retry": True, "retry_policy": {}}
    sent = [stack.send("bare"), stack.send("full", 1, "two", kwargs={"three": [3]}, **options)]
    return [describe(stack.wait(each, kind)[0]) for each in sent for kind in ("run", "received")]


@probe(option="queue exchange exchange_type routing_key declare", setting="task_queues")
def routes(stack):
    stack.send("topic", kwargs={"retries": 1}, exchange=ORDERS, routing_key="order.shipped.eu", declare=[ORDERS])
    stack.send("by-queue", kwargs={"retries": 1}, queue="created")
    stack.send("by-type", exchange="orders", exchange_type="topic", routing_key="order.created")
    stack.send("default", kwargs={"retries": 1})
    stack.wait("default")  # on Redis, the worker has subscribed by now
    stack.send("fanout", queue="everyone", declare=[Exchange("everyone", "fanout")])
    runs = {"topic": 2, "by-queue": 2, "by-type": 1, "default": 2, "fanout": 1}
    return {name: [*map(route_of, stack.wait(name, count=count))] for name, count in runs.items()}


@probe(option="serializer compression content_type content_encoding", setting="accept_content")
def encodings(stack):
    sent = [stack.send(f"{name}-{zip_}", "süß", serializer=name, compression=zip_) for name, zip_ in _ENCODINGS]
    return [(stack.wait(each)[0]["args"], stack.wait(each, "received")[0]["content_type"]) for each in sent]


_ENCODINGS = [("json", "zlib"), ("pickle", None), ("yaml", "bzip2")]


@probe(option="producer publisher connection")
def own_connections(stack):
    with stack.app.connection_for_write() as connection, stack.app.producer_or_acquire() as producer:
        ways = {"connection": connection, "producer": producer, "publisher": producer}
        return [len(stack.wait(stack.send(name, **{name: value}))) for name, value in ways.items()]


@probe(option="link link_error chain chord countdown", setting="result_backend")
def canvas(stack):
    def look(task_id, *args):
        return stack.app.signature("look", args, task_id=task_id)

    (look("first", 1, 2) | look("second")).apply_async(countdown=0.1)
    chord([look("left", 1), look("right", 1, 2)], look("body"), app=stack.app).delay()
    stack.send("linked", link=look("link"))
    stack.send("failing", task="fail", link_error=look("errback").set(immutable=True))
    return [stack.wait(each)[0]["args"] for each in ("second", "body", "link")]


@probe()
def expiry_and_requeue(stack):
    stack.send("expired", expires=PAST)
    stack.send("requeued", task="requeue")
    return stack.wait("expired", "revoked"), stack.wait("requeued", count=2), stack.read("expired")


@probe()
def queue_size_through_kombu(stack):
    for number in range(3):
        stack.send(f"idle-{number}", queue="idle")
    return stack.wait(stack.send("size", "idle", task="measure")), stack.app.control.purge() >= 3


@probe(control="add_consumer cancel_consumer active_queues", worker="queues exclude_queues")
def consumers(stack):
    def is_consumed():
        return "extra" in [queue["name"] for queue in stack.ask("active_queues")]

    stack.send("waiting", queue="extra")
    added = stack.ask("add_consumer", queue="extra")
    seen = route_of(stack.wait("waiting")[0]), is_consumed()
    return added, seen, stack.ask("cancel_consumer", queue="extra"), stack.until(lambda: not is_consumed(), "cancel")


@probe(control="enable_events disable_events", setting="worker_send_task_events", worker="task_events")
def events(stack):
    def list_types():
        return sorted(event["type"] for event in seen if event.get("uuid") == "watched")

    seen = []
    is_listening = threading.Event()
    stack.ask("enable_events")
    with stack.app.connection() as connection:
        receiver = stack.app.events.Receiver(connection, handlers={"*": seen.append})
        receiver.on_consume_ready = lambda *_, **__: is_listening.set()
        thread = threading.Thread(target=receiver.capture, kwargs={"wakeup": False})
        thread.start()
        try:
            # Redis subscribes only once the receiver polls.
            stack.until(lambda: is_listening.is_set() and (stack.ask("heartbeat") or seen), "heartbeat")
            stack.send("watched")
            last = {"task-succeeded", "task-sent"} if stack.app.conf.task_send_sent_event else {"task-succeeded"}
            stack.until(lambda: last <= {*list_types()}, "event")
        finally:
            receiver.should_stop = True
            thread.join()
    return list_types(), stack.ask("disable_events")


@probe(
    control="active dump_active reserved dump_reserved query_task",
    setting="worker_prefetch_multiplier worker_concurrency worker_pool",
    worker="concurrency",
)
def prefetch(stack):
    gate = stack.folder / "gate"
    try:
        for name in ("busy-1", "busy-2"):
            stack.wait(stack.send(name, kwargs={"gate": str(gate)}))
        stack.send("behind")
        if not stack.app.conf.get("worker_disable_prefetch"):
            stack.wait("behind", "received")
        stack.until(lambda: len(stack.ask("active")) == 2, "active tasks")
        commands = ("active", "dump_active", "reserved", "dump_reserved")
        held = [sorted(task["id"] for task in stack.ask(name)) for name in commands]
        return held, stack.ask("query_task", ids=["busy-1"])["busy-1"][0], stack.read("behind", "received") != []
    finally:
        gate.touch()
        stack.wait("behind")


@probe(control="revoke revoke_by_stamped_headers terminate")
def revocation(stack):
    stack.ask("revoke", task_id="unwanted")
    stack.ask("revoke_by_stamped_headers", headers={"batch": "old"})
    stack.send("unwanted")
    stack.send("stamped", batch="old", stamped_headers=["batch"])
    stack.wait(stack.send("endless", kwargs={"gate": str(stack.folder / "never")}))
    stack.until(lambda: "endless" in [task["id"] for task in stack.ask("active")], "active task")
    stack.ask("terminate", signal="KILL", task_id="endless")
    return [stack.wait(each, "revoked")[0] for each in ("unwanted", "stamped", "endless")]


@probe(
    control="ping report conf dump_conf stats clock registered dump_tasks revoked dump_revoked hello objgraph "
    "memsample memdump rate_limit time_limit heartbeat pool_grow pool_shrink pool_restart autoscale",
    setting="worker_enable_remote_control",
    worker="hostname without_mingle",
)
def control_commands(stack):
    arguments = {
        "hello": {"from_node": "other@test"},
        "objgraph": {"num": 0, "max_depth": 0, "type": "NoSuchClass"},
        "memdump": {"samples": 0},
        "rate_limit": {"task_name": "fail", "rate_limit": "1000/s"},
        "time_limit": {"task_name": "fail", "hard": 600},
        "autoscale": {"max": 2, "min": 2},
    }
    exact = {name: stack.ask(name, **arguments.get(name, {})) for name in ("ping", "rate_limit", "time_limit")}
    others = sorted(name.partition(":")[2] for name in PROBES[control_commands] if name.startswith("control:"))
    replies = {name: stack.ask(name, **arguments.get(name, {})) for name in others if "pool_" not in name}
    replies |= {name: stack.ask(name, n=0) for name in ("pool_grow", "pool_shrink")}
    replies["pool_restart"] = stack.ask("pool_restart")
    return exact, {name: (type(reply), isinstance(reply, dict) and "error" in reply) for name, reply in replies.items()}


@probe(control="shutdown")
def shutdown(stack):
    stack.app.control.shutdown([NAME])
    return stack.worker.process.wait(stack.patience)


@probe()
def migrated_message(stack):
    with closing(Celery(broker="memory://", set_as_current=False)) as old, old.connection() as source:
        old.send_task("look", ["moved"], task_id="migrated", queue="parity-migration")
        with stack.app.producer_or_acquire() as producer:
            message = source.default_channel.basic_get("parity-migration", no_ack=True)
            republish(producer, message, exchange="", routing_key="created")
    return stack.wait("migrated")[0]["args"]


# These need a profile's settings.


def unroutable_message(stack):
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", UndeliverableWarning)
        stack.send("unroutable", exchange="spare", routing_key="unbound")
    return len(stack.wait("unroutable"))


def direct_queue_and_priority(stack):
    stack.send("direct", queue=worker_direct(NAME))
    stack.send("routed", task="look", priority=3)
    return [route_of(stack.wait(each)[0]) for each in ("direct", "routed")]


def lost_process(stack):
    return stack.wait(stack.send("lost", str(stack.folder / "marker"), task="die_once"), count=2)


def beat(stack):
    return stack.until(lambda: [seen["args"] for seen in stack.read(None) if "beat" in str(seen)][:1], "periodic task")


def simple_task(stack):
    return describe(stack.wait(stack.send("simple", 1, kwargs={"retries": 1}), count=2)[1])


def revoked_countdown_after_a_deployment(stack):
    """Redis is no model for this: there, a worker must live to remember the revocation."""
    stack.send("countdown", countdown=3600)
    stack.ask("revoke", task_id="countdown")
    stack.worker.stop()
    run_sql(stack.database, "UPDATE core.inbox SET available_at = now()")
    stack.worker.start()
    stack.until(lambda: stack.read("countdown", "revoked") or stack.read("countdown", "received"), "delivery")
    return "discarded" if stack.read("countdown", "revoked") else "accepted"


#: The probes that run only on `harness://`, and what they must see.
PROMISES = {revoked_countdown_after_a_deployment: "discarded"}
