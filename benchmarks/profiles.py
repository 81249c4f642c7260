"""The configurations and workloads that `make bench` compares."""

from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True)
class Profile:
    """One row of the results: `kind` against `baseline`, both with the same setup and workload.

    Attributes:
        target: The ratio that `--check` requires.
        against_best: Whether the target applies to the baseline's best prefetch multiplier, or to Celery's default.
        setup: "bare", "confirmed", "sentry", "production", "remote", "near" or "far". See `benchmarks.apps.worker`.
            The suffix "_early" selects Celery's default acknowledgement.
        workload: How the backlog is sent. See `Variant.send`.
        size: The backlog's length as a multiple of `--jobs`.
        concurrency: The number of pool processes, in place of `--concurrency`.
        published: Whether RESULTS.md shows it. It does not if another row answers the same question.
        is_quoted: Whether the project's README quotes its figure on Redis, which then gets more rounds.
        in_peers: Whether the comparison with other queues measures it on Redis. The page then links to that figure.
    """

    title: str
    target: float
    setup: str = "bare"
    workload: str = "delay"
    kind: str = "harness"
    baseline: str = "unfenced"
    size: float = 1.0
    redis_target: float | None = None
    against_best: bool = True
    concurrency: int | None = None
    published: bool = True
    is_quoted: bool = False
    in_peers: bool = False

    @property
    def baseline_workload(self) -> str:
        return "delay" if self.workload == "enqueue" else self.workload

    def target_on(self, broker: str) -> float:
        return self.redis_target if broker == "redis" and self.redis_target else self.target


def _production(title: str, target: float, redis_target: float, **more: Any) -> Profile:
    return Profile(f"Production, {title}", target, "production", redis_target=redis_target, against_best=False, **more)


def _line(title: str, target: float, setup: str, kind: str = "line", **more: Any) -> Profile:
    """Return a profile of plain tasks with tracking. Its target applies to Redis."""
    return Profile(f"Tracking, {title}", 0.0, setup, kind=kind, redis_target=target, against_best=False, **more)


HEADLINE = ("sessions", "django")
#: Ordered so that neighbours reuse workers.
PROFILES = {
    "line_django": _line(
        "production Django", 0.95, "production_early", "django_line", baseline="django_task", size=0.5
    ),
    "line_bare": _line("bare", 0.8, "bare_early"),
    "line_near": _line("`-c 8`, 1 ms to PostgreSQL", 0.95, "near_early", size=0.6, concurrency=8),
    "line_far": _line(
        "20 ms task, `-c 16`, 5 ms to PostgreSQL", 0.95, "far_early", workload="slow", size=0.4, concurrency=16
    ),
    "line_late": _line("bare, `acks_late`", 0.9, "bare"),
    "django": _production('Django ORM, `track=["*"]`', 1.6, 2.0, kind="django_job", baseline="django_task", size=0.5),
    "sessions": _production('`sessions=`, `track=["*"]`', 1.6, 2.0, kind="sessions", size=0.5),
    "production": _production("the harness's own connection", 2.0, 2.0),
    "atomic": _production("`atomic=False`", 1.0, 1.0, kind="not_atomic", size=0.5),
    "slow": Profile("Production, 20 ms job", 0.95, "production", "slow", size=0.1),
    "tracked": Profile(
        "Production, tracked task with `acks_late`", 0.85, "production", kind="tracked", size=0.5, published=False
    ),
    "remote": Profile("Production, `sessions=`, 1 ms to PostgreSQL", 0.0, "remote", kind="sessions", size=0.4),
    "sentry": Profile("Sentry only", 1.8, "sentry"),
    "bare": Profile("Bare", 2.0, redis_target=2.5, published=False),  # the manual recommends `sessions=`
    "bare_sessions": Profile("Bare, `sessions=`", 2.0, kind="recommended", is_quoted=True, in_peers=True),
    "once": Profile("Bare, `atomic=False` with `once()`", 0.0, kind="once", is_quoted=True),
    "async": Profile("Bare, `async def` on asyncpg", 1.0, kind="async_job", against_best=False),
    "types": Profile("Bare, 30 task types interleaved", 2.0, workload="types"),
    "enqueue": Profile(
        "Bare, `enqueue` against `.delay()`",
        1.1,
        workload="enqueue",
        redis_target=1.8,
        against_best=False,
        is_quoted=True,
    ),
    "chains": Profile("Bare, chains of five", 1.0, workload="chains", size=0.5),
    "ceiling": Profile("Bare, [upper bound](README.md#what-limits-throughput)", 0.0, kind="ceiling"),
    "async_loop": Profile(
        "Bare, `async def` on asyncpg, against a task on a persistent loop",
        1.0,
        kind="async_job",
        baseline="async_task",
    ),
    "confirmed": Profile("Bare, chains of five, both with `confirm_publish`", 1.0, "confirmed", "chains", size=0.5),
}
