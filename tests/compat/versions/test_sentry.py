"""A dead letter's event under the options and filters of each major version of Sentry's SDK."""

import json
import pickle
import subprocess
import sys
import traceback
from dataclasses import asdict, replace

import pytest
import sentry_sdk
from sentry_sdk.utils import event_from_exception

from harness.failures.failure import Reason, classify
from harness.failures.frames import MAX_ERRORS
from harness.observe.reports import build_event, send_to_sentry
from harness.outcomes.outcome import Dead, JobDead
from tests.rigs.dead_letters import arrival
from tests.rigs.sentry import DSN, MAJOR, Recorder

# `sentry_sdk.init` changes the whole process.
PROGRAM = """
import json, sentry_sdk
from harness.outcomes.outcome import JobDead
from harness.observe.reports import send_to_sentry
from tests.rigs.sentry import DSN, Recorder

dead = JobDead(
    service="shop", consumer="shop/pay", job_id="order-7", task="pay", attempt=1, correlation_id=None,
    reason="permanent", dead_letter_id=3, error_type="Declined", message="no", fingerprint="f", traceback="",
)
send_to_sentry(dead)  # imported, but not initialised
events = []
Recorder.on_event = events.append
sentry_sdk.init(DSN, transport=Recorder, default_integrations=False)
send_to_sentry(dead)
sentry_sdk.capture_message("unrelated")
print(json.dumps([[event["message"], event.get("tags", {}).get("job_id")] for event in events]))
"""
#: In capitals, because an event shows the source around each frame.
SECRET = "dummy-secret".upper()
QUOTED = (
    f'Traceback (most recent call last):\n  File "{SECRET}.py", line 1, in {SECRET}\n    {SECRET}\n{SECRET}: {SECRET}'
)
CAUSED = "\n\nThe above exception was the direct cause of the following exception:\n\n"


class Declined(Exception): ...


def throw(error, cause=None):
    raise error from cause


def catch(error, cause=None):
    try:
        throw(error, cause)
    except BaseException as caught:
        return caught


def build_dead(error):
    outcome = pickle.loads(pickle.dumps(Dead(Reason.permanent, 1, classify(error), 3)))
    return build_event(arrival("order-7"), outcome)


def as_reported(dead):
    return dead


def as_stored(dead):
    """Return the event that is sent later for a dead letter whose process died before reporting it."""
    return replace(dead)  # a copy has only the fields


def send(*deads, **options):
    """Return the events that reach the transport of a client with these options."""
    events = []
    transport = type("Collector", (Recorder,), {"on_event": events.append})
    client = sentry_sdk.Client(DSN, transport=transport, release="tests", default_integrations=False, **options)
    with client, sentry_sdk.isolation_scope() as scope:
        scope.set_client(client)
        for dead in deads:
            send_to_sentry(dead)
    return events


def list_errors(event):
    values = event["exception"]["values"]
    return [(value["type"], [frame["function"] for frame in value["stacktrace"]["frames"]]) for value in values]


@pytest.mark.process
def test_dead_letter_is_one_event_with_its_own_tags():
    run = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=120, check=False)
    assert run.returncode == 0, run.stderr
    assert json.loads(run.stdout) == [["pay: dead letter 3 (permanent): Declined", "order-7"], ["unrelated", None]]


@pytest.mark.parametrize("prepare", [as_reported, as_stored])
def test_each_cause_has_its_own_frames(prepare):
    [event] = send(prepare(build_dead(catch(Declined(SECRET), catch(KeyError(SECRET))))))
    assert list_errors(event) == [("KeyError", ["catch", "throw"]), ("Declined", ["catch", "throw"])]
    frame = event["exception"]["values"][-1]["stacktrace"]["frames"][-1]
    assert (frame["context_line"].strip(), frame["in_app"]) == ("raise error from cause", True)
    assert event["contexts"]["dead letter"]["traceback"].count("raise error from cause") == 2
    assert SECRET not in json.dumps(event)


@pytest.mark.parametrize("read", [asdict, vars, lambda dead: vars(pickle.loads(pickle.dumps(dead)))])
def test_subscriber_can_serialise_the_event_without_sentrys_frames(read):
    dead = build_dead(catch(Declined(SECRET)))
    values = read(dead)
    assert [name for name, value in values.items() if not isinstance(value, str | int | None)] == []
    assert JobDead(**json.loads(json.dumps(values))) == dead


def test_group_has_the_exceptions_that_sentry_reports_for_it():
    group = catch(ExceptionGroup(SECRET, [catch(Declined(SECRET), catch(KeyError(SECRET))), catch(OSError(SECRET))]))
    [event] = send(build_dead(group))
    values = {value["mechanism"]["exception_id"]: value for value in event["exception"]["values"]}
    links = [(value["type"], values[value["mechanism"].get("parent_id", 0)]["type"]) for value in values.values()]
    root = "ExceptionGroup"
    assert links == [("KeyError", "Declined"), ("OSError", root), ("Declined", root), (root, root)]
    assert values[0]["mechanism"]["is_exception_group"]
    assert SECRET not in json.dumps(event)


def test_stored_group_has_its_members_frames():
    [event] = send(as_stored(build_dead(catch(ExceptionGroup(SECRET, [catch(Declined(SECRET))])))))
    assert list_errors(event) == [("ExceptionGroup", ["catch", "throw"]), ("Declined", ["catch", "throw"])]


@pytest.mark.parametrize("prepare", [as_reported, as_stored])
@pytest.mark.parametrize(
    ("message", "causes_message"),
    [
        (f"it failed:\n{QUOTED}", ""),
        (f"it failed{CAUSED}{QUOTED}", ""),
        ("", f"it failed:\n{QUOTED}{CAUSED}{QUOTED}"),
        (f"{'x' * 30_000}{CAUSED}{QUOTED}", ""),
    ],
    ids=["quoted", "chained", "in-cause", "cut"],
)
def test_traceback_inside_a_message_is_not_sent(prepare, message, causes_message):
    [event] = send(prepare(build_dead(catch(Declined(message), catch(OSError(causes_message))))))
    assert [name for name, _ in list_errors(event)] == ["OSError", "Declined"]
    assert SECRET not in json.dumps(event)


def test_long_message_of_a_cause_costs_no_frame():
    [event] = send(build_dead(catch(Declined("x" * 100_000), catch(OSError("x" * 100_000)))))
    assert list_errors(event) == [("OSError", ["catch", "throw"]), ("Declined", ["catch", "throw"])]


def test_deep_recursion_in_a_long_chain_fits_sentrys_limit():
    def descend(depth, cause):
        return descend(depth - 1, cause) if depth else throw(Declined(), cause)

    error = None
    for _ in range(2 * MAX_ERRORS):
        with pytest.raises(Declined) as raised:
            descend(500, error)
        error = raised.value
    [event] = send(build_dead(error))
    assert [functions[-1] for _, functions in list_errors(event)] == ["throw"] * MAX_ERRORS
    assert len(json.dumps(event)) < 1_000_000


def test_source_is_left_out_if_the_sdk_is_told_to():
    options = {"include_source_context": False} if MAJOR < 3 else {"data_collection": {"frame_context_lines": 0}}
    [event] = send(build_dead(catch(Declined())), **options)
    assert "context_line" not in json.dumps(event["exception"])


@pytest.mark.parametrize(
    ("options", "expected"),
    [({}, [True, False]), ({"in_app_exclude": ["tests"], "in_app_include": ["json"]}, [False, True])],
)
def test_sdk_options_decide_which_frames_are_the_applications(options, expected):
    with pytest.raises(json.JSONDecodeError) as raised:
        json.loads("")
    [event] = send(build_dead(raised.value), **options)
    frames = event["exception"]["values"][-1]["stacktrace"]["frames"]
    assert [frames[0]["in_app"], frames[-1]["in_app"]] == expected


#: The conditions on which common forms of `before_send` drop an event. The SDK also drops it if one raises.
FILTERS = {
    "isinstance": lambda event, hint: "exc_info" in hint and isinstance(hint["exc_info"][1], Declined),
    "any exception": lambda event, hint: "exc_info" in hint and isinstance(hint["exc_info"][1], Exception),
    "hint if exception": lambda event, hint: "exception" in event and issubclass(hint["exc_info"][0], Declined),
    "class name": lambda event, hint: hint["exc_info"][0].__name__ == "Declined",
    "message": lambda event, hint: SECRET in str(hint["exc_info"][1]) or SECRET in hint["exc_info"][1].args[0],
    "context": lambda event, hint: isinstance(hint["exc_info"][1].__context__, Declined),
    "traceback": lambda event, hint: traceback.extract_tb(hint["exc_info"][2])[-1].name == "ping",
    "values": lambda event, hint: any("timed out" in value["value"] for value in event["exception"]["values"]),
    "last frame": lambda event, hint: any(
        value["stacktrace"]["frames"][-1]["module"].startswith("vendor") for value in event["exception"]["values"]
    ),
    "logger": lambda event, hint: "log_record" in hint or event.get("logger") == "django.security",
}


@pytest.mark.parametrize("form", FILTERS)
def test_filter_for_other_events_keeps_the_dead_letters(form):
    failed = build_dead(catch(Declined(SECRET), KeyError(SECRET)))
    crashed = replace(as_stored(failed), reason=Reason.crashed, error_type="WorkerLostError", traceback="")
    try:
        throw(Declined(SECRET))
    except Declined:  # a dead letter can be reported while its error is being handled
        events = send(failed, crashed, before_send=lambda event, hint: None if FILTERS[form](event, hint) else event)
    assert [event["tags"]["reason"] for event in events] == ["permanent", "crashed"]


def test_filter_can_read_each_key_of_the_sdks_own_frames():
    error = catch(Declined(SECRET))
    [own] = event_from_exception(error)[0]["exception"]["values"]
    keys = own["stacktrace"]["frames"][-1].keys()
    assert {"vars", "context_line"} <= keys

    def before_send(event, hint):
        frames = [frame for value in event["exception"]["values"] for frame in value["stacktrace"]["frames"]]
        return event | {"extra": {"read": [frame[key] for frame in frames for key in keys]}}

    failed = build_dead(error)
    crashed = replace(as_stored(failed), reason=Reason.crashed, error_type="WorkerLostError", traceback="")
    assert len(send(failed, as_stored(failed), crashed, before_send=before_send)) == 3


def test_ignore_errors_does_not_apply():
    assert len(send(build_dead(catch(Declined())), ignore_errors=[Declined, "Declined", Exception])) == 1


def test_filter_on_the_name_in_the_event_applies():
    def before_send(event, hint):
        return None if event["exception"]["values"][-1]["type"] == "Declined" else event

    events = send(build_dead(catch(Declined())), build_dead(catch(OSError())), before_send=before_send)
    assert [event["tags"]["error_type"] for event in events] == ["OSError"]


def test_event_has_no_body_of_a_web_request(monkeypatch):
    def add_request(event, hint):  # as the integrations of web frameworks do
        return event | {"request": {"data": SECRET}}

    monkeypatch.setattr(sentry_sdk.scope, "global_event_processors", [add_request])
    [event] = send(build_dead(catch(Declined())))
    assert SECRET not in json.dumps(event)
