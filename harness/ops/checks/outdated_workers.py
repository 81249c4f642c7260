"""Check that the schema and every worker and relay can enforce unique jobs and limits."""

from collections.abc import Iterator

from harness.ops.checks.facts import Facts
from harness.ops.checks.finding import AtStartup, Diagnosis, Observation, Severity, check
from harness.store.outdated_workers import UPGRADE_ORDER


@check(
    "`unique=` and `limits=` of a job, the releases of running workers and relays",
    Diagnosis(
        Severity.broken,
        means="An older worker runs these jobs without merging them or obeying their limits, and an older relay does "
        "not wake those that wait.",
        do=UPGRADE_ORDER,
    ),
    start=AtStartup.logs,
    part="database",
)
def older_workers(facts: Facts) -> Iterator[Observation]:
    jobs = [task.name for task in facts.jobs() if task.spec.unique or task.spec.limits]
    if jobs and facts.server.outdated:
        yield f"{jobs[0]} has unique= or limits=, but an older release runs as {', '.join(facts.server.outdated[:5])}."
