"""Group 4: expired and revoked jobs."""

from tests.campaigns.failures.case import Case, Send
from tests.campaigns.failures.rig import Rig


def revoke(rig: Rig) -> None:
    rig.sender.control.revoke(f"revoked-{rig.side}", reply=True, timeout=5)


def revoke_stamp(rig: Rig) -> None:
    rig.sender.control.revoke_by_stamped_headers({"batch": ["b1"]}, reply=True, timeout=5)


def terminate(rig: Rig) -> None:
    rig.wait_until_running()
    rig.sender.control.terminate(rig.sent[0], reply=True, timeout=5)


CASES = [
    Case("expired", 4, "the job expires before it runs", [Send(options={"expires": -5})], 0, {"expired": 1}),
    Case(
        "revoked by its id",
        4,
        "revoke(id) before it is sent",
        [Send(ids="revoked-harness"), Send(ids="revoked-plain")],
        1,
        {"revoked": 1},
        before=revoke,
        settings={"worker_send_task_events": False},
    ),
    Case(
        "revoked by a stamp",
        4,
        "one of two batches is revoked before it is sent",
        [
            Send(options={"stamped_headers": ["batch"], "batch": "b1"}),
            Send(options={"stamped_headers": ["batch"], "batch": "b2"}),
        ],
        1,
        {"revoked": 1},
        before=revoke_stamp,
        settings={"worker_send_task_events": False},
    ),
    Case(
        "terminated",
        4,
        "revoke(id, terminate=True) while it runs",
        [Send("credit", {"pause": 8})],
        0,
        {"revoked": 1},
        inject=terminate,
    ),
]
