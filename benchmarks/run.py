"""Measure the chosen profiles on one broker."""

from dataclasses import dataclass, field
from itertools import groupby

from benchmarks import sending, traffic
from benchmarks.ceiling import Ceiling
from benchmarks.processes import DEFAULT_PREFETCH, Spec, family, memory
from benchmarks.profiles import PROFILES, Profile
from benchmarks.rounds import Progress, Rounds, Turn, fastest, in_turn, ratio
from benchmarks.servers import Stage, prepared
from benchmarks.standalone import Standalone
from benchmarks.stats import Median
from benchmarks.traffic import Traffic
from benchmarks.variants import PREFETCHES, Contender, Latency, Variant, candidates, latencies, waiting

#: The roles in a round. TUNED takes part only if another prefetch multiplier beats the baseline's default.
SUBJECT, BASELINE, TUNED = "harness", "baseline", "tuned"
#: The role of the harness at `Plan.revision`.
REVISION = "revision"


@dataclass(frozen=True)
class Plan:
    """The size of a run. `singles` is the number of jobs sent one at a time to an idle worker.

    `revision` is a commit that takes part as a second baseline.
    """

    broker: str = "redis"
    profiles: tuple[str, ...] = tuple(PROFILES)
    rounds: int = 3
    jobs: int = 2500
    singles: int = 100
    concurrency: int = 2
    prefetches: tuple[int, ...] = PREFETCHES
    revision: str = ""


@dataclass(frozen=True)
class Comparison:
    """The rounds of one profile, and the prefetch multiplier of each baseline's role."""

    rounds: Rounds
    prefetches: dict[str, int]

    @property
    def ratio(self) -> Median:
        return ratio(self.rounds, SUBJECT, BASELINE)

    @property
    def best(self) -> str:
        """The role of the faster baseline. The trial round is short, so its winner may lose the full rounds."""
        return TUNED if TUNED in self.rounds[0] and ratio(self.rounds, TUNED, BASELINE).value > 1 else BASELINE

    @property
    def best_ratio(self) -> Median:
        return ratio(self.rounds, SUBJECT, self.best)

    @property
    def prefetch(self) -> int | None:
        """The best prefetch multiplier, or None if the baseline is not a worker."""
        return self.prefetches.get(self.best)


@dataclass(frozen=True)
class Footprint:
    """An idle worker that has run jobs. `memory` is the PSS of all its processes, in MiB."""

    memory: float
    connections: int
    latency: Latency
    traffic: Traffic


@dataclass
class Results:
    """Everything measured on one broker."""

    plan: Plan
    server: str = ""
    comparisons: dict[str, Comparison] = field(default_factory=dict)
    footprints: dict[str, Footprint] = field(default_factory=dict)
    sending: dict[str, Median] = field(default_factory=dict)


def run(plan: Plan, progress: Progress) -> Results:
    """Run the plan. All servers and workers are stopped before this returns or raises."""
    results = Results(plan)
    with prepared(plan.broker) as stage:
        results.server = str(stage.sql.value("SHOW server_version"))
        for (setup, kind, concurrency), names in groupby(plan.profiles, _describe_workers):
            profiles = {name: PROFILES[name] for name in names}
            # Many processes with each prefetch multiplier would exhaust the server's connections.
            baselines = candidates(kind, setup, (DEFAULT_PREFETCH,) if concurrency else plan.prefetches)
            subjects = [Spec(profile.kind, setup) for profile in profiles.values() if profile.kind != "ceiling"]
            specs = dict.fromkeys([*baselines, *subjects, *(one._replace(revision=plan.revision) for one in subjects)])
            with waiting(specs, stage, concurrency or plan.concurrency) as variants:
                workers = dict(zip(specs, variants, strict=True))
                for name, profile in profiles.items():
                    subject, others = workers.get(Spec(profile.kind, setup)), [workers[spec] for spec in baselines]
                    earlier = workers.get(Spec(profile.kind, setup, revision=plan.revision)) if plan.revision else None
                    results.comparisons[name] = _compare(plan, stage, profile, subject, others, earlier)
                    progress(f"{plan.broker} {name}: {results.comparisons[name].ratio}")
                    if name == "bare" and subject is not None:
                        results.footprints = _footprints(plan, stage, {BASELINE: others[0], SUBJECT: subject})
        if "enqueue" in plan.profiles:
            results.sending = sending.measure(plan.broker, plan.singles)
    return results


def _describe_workers(name: str) -> tuple[str, str, int | None]:
    """Return what profiles must have in common to share their workers."""
    profile = PROFILES[name]
    return profile.setup, profile.baseline, profile.concurrency


def _compare(
    plan: Plan,
    stage: Stage,
    profile: Profile,
    worker: Variant | None,
    baselines: list[Variant],
    earlier: Variant | None,
) -> Comparison:
    jobs = max(20, round(plan.jobs * profile.size / 5) * 5)
    subject: Contender = worker or Ceiling(stage, plan.concurrency)
    if worker is not None:
        worker.workload = profile.workload
    for variant in baselines:
        variant.workload = "delay" if profile.workload == "enqueue" else profile.workload
    best = fastest(baselines, jobs)
    plain = {BASELINE: next((one for one in baselines if one.spec.prefetch == DEFAULT_PREFETCH), best)}
    if best is not plain[BASELINE]:
        plain[TUNED] = best
    contenders: dict[str, Contender] = {SUBJECT: subject, **plain}
    if earlier is not None:
        earlier.workload, contenders[REVISION] = profile.workload, earlier
    try:
        rounds = in_turn([Turn(role, contender, jobs) for role, contender in contenders.items()], plan.rounds)
    finally:
        for contender in contenders.values():
            if isinstance(contender, Standalone):
                contender.stop()
    return Comparison(rounds, {role: variant.spec.prefetch for role, variant in plain.items()})


def _footprints(plan: Plan, stage: Stage, variants: dict[str, Variant]) -> dict[str, Footprint]:
    counted = traffic.count([*variants.values()], stage.postgres, stage.sql)
    timed = latencies([*variants.values()], plan.singles, interval=0.01)
    return {
        role: Footprint(memory(family(one.pids())), len(one.backends()), timed[one.name], counted[one.name])
        for role, one in variants.items()
    }
