"""Group 11: job IDs."""

from tests.campaigns.failures.case import Case, Send
from tests.campaigns.failures.rig import Rig
from tests.rigs.raw_messages import Raw, body


def other_payload(rig: Rig) -> None:
    """Resend a completed job's ID with different arguments."""
    from tests.rigs.workers import until

    until(lambda: rig.state.effects(rig.sent[0]), 20, "the first is done")
    rig.sender.send_task("credit", kwargs={"points": 2}, task_id=rig.sent[0])


def pruned(rig: Rig) -> None:
    """Prune the job's expired fence, then send a duplicate with an old timestamp."""
    from harness.db.database import Database
    from harness.maintenance.prune import prune
    from harness.ops.periodic.actions import PRUNERS
    from harness.outcomes.outcome import Events
    from harness.store.store import Store
    from tests.rigs.workers import until

    job_id = rig.sent[0]
    until(lambda: rig.state.effects(job_id), 20, "the first is done")
    rig.state.sql("UPDATE core.processed_jobs SET processed_at = now() - interval '8 days'")
    if rig.harness:
        database = Database(rig.database)
        prune(
            database,
            Store.of("core"),
            "failures",
            processed_ttl=7 * 86_400.0,
            dead_letters_ttl=90 * 86_400.0,
            events=Events(),
            features=PRUNERS,
        )
        database.dispose()
        assert rig.state.fence(job_id) is None
    late = Raw(body(), {"harness_sent_at": "2020-01-01T00:00:00.000+00:00"})
    rig.send_raw(Send(), late, job_id)


_TIMED = [
    Send(),
    Send("once", {"note": "{file}"}),
    Send(options={"expires": 3600}),
    Send(options={"countdown": 1}),
    # Set only the header. With `expires=`, a plain Celery client makes RabbitMQ drop the message.
    Send(raw=Raw(body(), {"expires": "2020-01-01T00:00:00+00:00"})),
]

CASES = [
    Case(
        "worker's clock is ahead",
        11,
        "by 20 days, which must not affect expiry, age or ETA",
        _TIMED,
        4,
        {"expired": 1},
        environment={"FAILURES_CLOCK": str(20 * 86_400)},
    ),
    Case(
        "worker's clock is behind",
        11,
        "by 20 days, which must not affect expiry or ETA",
        _TIMED,
        4,
        {"expired": 1},
        environment={"FAILURES_CLOCK": str(-20 * 86_400)},
    ),
    Case(
        "id of 10,000 characters", 11, "the same ID twice", [Send(raw=Raw(body()), ids="{id}" + "x" * 10_000, copies=2)]
    ),
    Case(
        "id with NUL and control characters",
        11,
        "the same ID twice",
        [Send(raw=Raw(body()), ids="{id}\0\n\x1b[2J", copies=2)],
    ),
    Case(
        "id that is a path or SQL",
        11,
        "the same ID twice",
        [Send(raw=Raw(body()), ids="{id}/../' OR 1=1; --", copies=2)],
    ),
    Case(
        "id of half a character", 11, "a lone surrogate in the id", [Send(raw=Raw(body()), ids="{id}\\ud800", copies=2)]
    ),
    Case(
        "same id, two tasks",
        11,
        "two jobs of different tasks",
        [Send("credit", ids="order-1"), Send("other", ids="order-1")],
        2,
    ),
    Case(
        "same id, other payload",
        11,
        "the ID is reused with different arguments, which become a separate dead letter",
        [Send()],
        1,
        {"conflict": 1},
        jobs=1,
        inject=other_payload,
    ),
    Case("message sent five times", 11, "five copies of one message", [Send(copies=5, count=3)], 3),
    Case(
        "copy after the fence has expired",
        11,
        "a duplicate from 2020 arrives after the fence was pruned",
        [Send()],
        1,
        {"too_old": 1},
        jobs=1,
        inject=pruned,
        settings={"worker_hijack_root_logger": True},
    ),
]
