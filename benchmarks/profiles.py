"""The configurations and workloads that `make bench` compares."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Profile:
    """One row of the results: `kind` against `baseline`, both with the same setup and workload.

    Attributes:
        target: The ratio that `--check` requires.
        setup: "bare", "confirmed", "sentry" or "production". See `benchmarks.apps.worker`.
        workload: How the backlog is sent. See `Variant.send`.
        size: The backlog's length as a multiple of `--jobs`.
    """

    title: str
    target: float
    setup: str = "bare"
    workload: str = "delay"
    kind: str = "harness"
    baseline: str = "unfenced"
    size: float = 1.0
    redis_target: float | None = None

    def target_on(self, broker: str) -> float:
        return self.redis_target if broker == "redis" and self.redis_target else self.target


#: Ordered so that neighbours reuse workers.
PROFILES = {
    "production": Profile("**Production**", 1.5, "production"),
    "slow": Profile("Production, 20 ms job", 0.95, "production", "slow", size=0.1),
    "sessions": Profile("Production, `sessions=`", 1.3, "production", kind="sessions", size=0.7),
    "tracked": Profile("Production, tracked task", 0.85, "production", kind="tracked", size=0.5),
    "django": Profile("Production, Django ORM", 1.3, "production", kind="django_job", baseline="django_task", size=0.7),
    "sentry": Profile("Sentry only", 1.8, "sentry"),
    "bare": Profile("Bare", 2.0, redis_target=2.5),
    "types": Profile("Bare, 30 task types interleaved", 2.0, workload="types"),
    "enqueue": Profile("Bare, `enqueue` against `.delay()`", 1.2, workload="enqueue"),
    "chains": Profile("Bare, chains of five", 1.0, workload="chains", size=0.5),
    "ceiling": Profile("Bare, [upper bound](README.md#what-limits-throughput)", 0.0, kind="ceiling"),
    "confirmed": Profile("Bare, chains of five, both with `confirm_publish`", 1.0, "confirmed", "chains", size=0.5),
    "together": Profile("`together=100` against `pgbench -c 4`", 0.9, kind="together", baseline="pgbench", size=3),
    "batch": Profile("`Batch` against celery-batches", 1.0, kind="lists", baseline="batches", size=3),
}
