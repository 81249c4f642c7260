"""Group 3: messages that the worker cannot run."""

import pickle

from tests.campaigns.failures.case import Case, Send
from tests.campaigns.failures.rig import QUEUE, Rig
from tests.rigs.raw_messages import Raw, RawBroker, body


def garbage(rig: Rig) -> None:
    """Push items that are not messages onto the queue's list."""
    raw_broker = RawBroker(rig.url)
    for thing in (b"garbage", b"{}", b"[1, 2]", b"\xff\xfe\x00"):
        raw_broker.channel.client.lpush(QUEUE, thing)
    raw_broker.close()


def malformed(name: str, description: str, raw: Raw, reason: str = "undecodable", *, bare: bool = False) -> Case:
    return Case(name, 3, description, [Send(raw=raw, bare=bare)], 0, {reason: 1})


CASES = [
    Case(
        "unknown task",
        3,
        "the task is not registered, so it waits for a retry",
        [Send("not.there", count=2)],
        0,
        waiting=2,
    ),
    malformed("body is no JSON", "the body does not decode", Raw(b"<order>17</order>")),
    malformed("body is null", "valid JSON that is not a task body", Raw(b"null")),
    malformed("body is empty", "zero bytes", Raw(b"")),
    malformed(
        "content type refused",
        "pickle, which is not accepted",
        Raw(pickle.dumps([[], {}, {}]), content_type="application/x-python-serialize", content_encoding="binary"),
    ),
    malformed(
        "headers of somebody else", "neither task nor id", Raw(b'{"order": 17}', {"x-source": "shop"}), bare=True
    ),
    malformed("task is a list", "the header is of the wrong type", Raw(body(), {"task": ["credit"]})),
    malformed("time limit is a text", "the header is of the wrong type", Raw(body(), {"timelimit": "soon"})),
    malformed("arguments of the wrong type", "kwargs is a list", Raw(b"[[], [1], {}]"), "invalid_payload"),
    malformed(
        "arguments that do not fit",
        "a string instead of a number",
        Raw(body((), {"points": "many"})),
        "invalid_payload",
    ),
    Case(
        "garbage in Redis' list",
        3,
        "four malformed items in the queue's list, then a job",
        [Send()],
        1,
        {"undecodable": 4},
        jobs=5,
        before=garbage,
        brokers=("redis",),
    ),
    Case(
        "protocol 1",
        3,
        "a message of the old protocol",
        [Send(raw=Raw(b'{"task": "credit", "id": "protocol-1", "args": [], "kwargs": {}}'), bare=True)],
    ),
]
