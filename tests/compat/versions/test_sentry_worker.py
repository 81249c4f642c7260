"""A real worker's Sentry events and traces, on whichever version of the SDK is installed."""

import json
from types import SimpleNamespace

import pytest

from tests.rigs.workers import State, Worker, client, until

pytestmark = [pytest.mark.slow, pytest.mark.redis]
CARD = "dummy-card-4242"
#: The task and arguments of each job ID.
SENT = {
    "declined": ("charge", [CARD]),
    "poison": ("charge", [{"number": CARD}]),
    "crashed": ("crash", [CARD]),
    "tracked": ("tracked", [CARD]),
}


@pytest.fixture(scope="module")
def seen(servers, tmp_path_factory):
    """Run each job to its dead letter, and return what Sentry was sent."""
    folder = tmp_path_factory.mktemp("sentry")
    (file := folder / "sent").touch()
    broker, database = servers.redis_url(), servers.databases().make()
    state = State(database)
    environment = {"SENTRY_FILE": str(file), "REDIS_URL": broker}
    worker = Worker(broker, database, folder / "log", concurrency=1, environment=environment)
    worker.app = "tests.compat.versions.sentry_app"

    def read(kind):
        return [line[kind] for line in map(json.loads, file.read_text().split("\n")[:-1]) if kind in line]

    def read_own():
        return {event["tags"]["job_id"]: event for event in read("event") if event.get("logger") == "harness"}

    def count_traces():
        return sum(span["is_root"] and span["name"] in ("charge", "tracked") for span in read("span"))

    try:
        worker.start()
        with client(broker) as sender:
            sender.send_task(*SENT["crashed"], task_id="crashed")  # first, because it loses the spans in memory
            until(lambda: state.letter("crashed"), 90)
            # These two are stored before Celery's tracer starts.
            sender.send_task("refresh", task_id="unique")
            sender.send_task("refresh", task_id="scheduled", countdown=3600)
            for job_id in ("declined", "poison", "tracked"):
                sender.send_task(*SENT[job_id], task_id=job_id)
        until(lambda: len(read_own()) >= 3 and count_traces() == 3, 90)
    finally:
        worker.end()
        state.close()
    return SimpleNamespace(own=read_own(), events=read("event"), spans=read("span"))


@pytest.mark.parametrize("is_on", [True, False])
def test_failed_job_or_callback_sends_no_argument_or_message(servers, database, tmp_path, is_on):
    (file := tmp_path / "sent").touch()
    broker = servers.redis_url()
    environment = {"SENTRY_FILE": str(file), "REDIS_URL": broker}
    worker = Worker(broker, database, tmp_path / "log", concurrency=1, environment=environment, harness_sentry=is_on)
    worker.app = "tests.compat.versions.sentry_app"
    try:
        worker.start()
        with client(broker) as sender:
            for task in ("confirm", "charge", "tracked"):
                sender.send_task(task, [CARD], task_id=task)
        until(lambda: '"celery_task_id": "tracked"' in file.read_text(), 90, "the last task's own event")
    finally:
        worker.end()
    events = [line["event"] for line in map(json.loads, file.read_text().splitlines()) if "event" in line]
    of_jobs = [event for event in events if event.get("tags", {}).get("celery_task_id") != "tracked"]
    assert [event["logger"] for event in of_jobs] == (["harness"] if is_on else []), "the callback's is sent later"
    assert CARD not in json.dumps(of_jobs)
    assert "callback of job confirm raised Declined" in worker.text()
    assert "cannot charge" not in worker.text().partition("Task tracked[")[0]


def list_own_frames(exception):
    frames = exception["stacktrace"]["frames"]
    return [(frame["function"], frame["context_line"].strip()) for frame in frames if frame["in_app"]]


def test_event_has_the_class_cause_and_frames(seen):
    cause, error = seen.own["declined"]["exception"]["values"]
    assert (cause["module"], cause["type"]) == (None, "KeyError")
    assert (error["module"], error["type"]) == ("tests.compat.versions.sentry_app", "Declined")
    assert list_own_frames(cause) == [("pay", "look_up(card)"), ("look_up", "return {}[card]")]
    assert list_own_frames(error) == [
        ("charge", "pay(card)"),
        ("pay", 'raise Declined(f"cannot charge {card}") from error'),
    ]
    assert error["stacktrace"]["frames"][0]["function"] == "charge"
    assert error["stacktrace"]["frames"][-1]["pre_context"][-1].strip() == "except KeyError as error:"


@pytest.mark.parametrize("job_id", ["declined", "poison", "crashed"])
def test_event_has_no_argument_or_variable(seen, job_id):
    sent = json.dumps(seen.own[job_id])
    assert CARD not in sent
    assert '"vars"' not in sent.replace('"vars": {}', "")


def test_event_keeps_only_the_breadcrumbs_that_the_application_added(seen):
    assert [crumb["message"] for crumb in seen.own["declined"]["breadcrumbs"]["values"]] == ["charging"]


@pytest.mark.parametrize(
    ("job_id", "name", "reason"),
    [("poison", "InvalidPayload", "invalid_payload"), ("crashed", "WorkerLostError", "crashed")],
)
def test_event_without_application_frames_names_the_task_and_reason(seen, job_id, name, reason):
    event = seen.own[job_id]
    error = event["exception"]["values"][-1]
    number = event["contexts"]["dead letter"]["dead_letter_id"]
    assert (error["type"], error["value"]) == (name, f"{SENT[job_id][0]}: dead letter {number} ({reason})")
    assert list_own_frames(error) == []


def test_log_line_of_a_dead_letter_is_not_a_second_event(seen):
    assert [event for event in seen.events if event.get("logger") == "harness.events"] == []


def test_tracked_task_has_only_sentrys_own_event(seen):
    [event] = [event for event in seen.events if event.get("tags", {}).get("celery_task_id") == "tracked"]
    assert event["exception"]["values"][-1]["value"] == f"cannot charge {CARD}"
    assert "tracked" not in seen.own


def test_failed_job_marks_its_trace_as_a_failed_task_does(seen):
    roots = [
        (span["name"], span["is_ok"])
        for span in seen.spans
        if span["is_root"] and span["name"] in ("charge", "tracked")
    ]
    assert sorted(roots) == [("charge", False), ("charge", False), ("tracked", False)]


def test_background_queries_add_no_traces(seen):
    """Celery's consumer has traces of its own, for its commands to Redis."""
    roots = [
        span for span in seen.spans if span["is_root"] and span["name"] not in ("charge", "crash", "refresh", "tracked")
    ]
    assert [span["name"] for span in roots if span["data"].get("db.system.name") != "redis"] == []
