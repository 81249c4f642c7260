"""Group 12: failures while sending a job."""

from tests.campaigns.failures.case import Case, Send
from tests.campaigns.failures.rig import Rig


def lose_confirm(rig: Rig) -> None:
    """Resend with the same ID, as a producer does after losing the publisher confirm."""
    rig.sender.send_task("credit", task_id=rig.sent[0])


def roll_back(rig: Rig) -> None:
    """A careful Celery producer sends after the commit, so it sends nothing here."""
    if rig.harness:
        rig.enqueue(Send(), "rolled-back", commit=False)


CASES = [
    Case(
        "publish answer lost",
        12,
        "the message arrives, its confirm does not: the producer sends it again",
        [Send(count=1)],
        inject=lose_confirm,
    ),
    Case(
        "queue that nobody has declared",
        12,
        "a misspelt queue; an enqueued job stays in the inbox with the error",
        [Send(options={"queue": "misspelt"})],
        0,
        waiting=1,
        enqueue=True,
        brokers=("rabbitmq",),
        settings={"task_create_missing_queues": True},
    ),
    Case(
        "rolled back", 12, "the producer's transaction is rolled back: no job at all", [], 0, jobs=0, inject=roll_back
    ),
]
