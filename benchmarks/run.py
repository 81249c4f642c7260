"""Measure the chosen profiles on one broker."""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field
from itertools import groupby

from benchmarks import sending, traffic
from benchmarks.ceiling import Ceiling
from benchmarks.processes import DEFAULT_PREFETCH, Spec, family, memory
from benchmarks.profiles import PROFILES, Profile
from benchmarks.rounds import Progress, Rounds, Turn, choose_rounds, fastest, in_turn, ratio
from benchmarks.servers import Stage, prepared
from benchmarks.stats import Median
from benchmarks.traffic import Traffic
from benchmarks.variants import PREFETCHES, Latency, Variant, candidates, latencies, waiting

#: The roles in a round. TUNED takes part only if another prefetch multiplier beats the baseline's default.
SUBJECT, BASELINE, TUNED = "harness", "baseline", "tuned"
#: The role of the harness at `Plan.revision`.
REVISION = "revision"


@dataclass(frozen=True)
class Plan:
    """The size of a run. `singles` is the number of jobs sent one at a time to an idle worker.

    `revision` is a commit that takes part as a second baseline. Without `rounds`, each profile has its default.
    The `linked` profiles are not measured, because another section of the page has their figures.
    """

    broker: str = "redis"
    profiles: tuple[str, ...] = tuple(PROFILES)
    linked: tuple[str, ...] = ()
    rounds: int | None = None
    jobs: int = 2500
    singles: int = 100
    concurrency: int = 2
    prefetches: tuple[int, ...] = PREFETCHES
    revision: str = ""

    def count_rounds(self, profile: Profile) -> int:
        return choose_rounds(self.rounds, is_quoted=profile.is_quoted and self.broker == "redis")

    def count_jobs(self, profile: Profile) -> int:
        return max(20, round(self.jobs * profile.size / 5) * 5)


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
        measured = [name for name in plan.profiles if name not in plan.linked]
        for (setup, kind, concurrency), names in groupby(measured, _describe_workers):
            profiles = {name: PROFILES[name] for name in names}
            # Many processes with each prefetch multiplier would exhaust the server's connections.
            baselines = candidates(kind, setup, (DEFAULT_PREFETCH,) if concurrency else plan.prefetches)
            subjects = [Spec(profile.kind, setup) for profile in profiles.values() if profile.kind != "ceiling"]
            specs = dict.fromkeys([*baselines, *subjects, *(one._replace(revision=plan.revision) for one in subjects)])
            with waiting(specs, stage, concurrency or plan.concurrency) as variants:
                workers = dict(zip(specs, variants, strict=True))
                plain, comparisons = [workers[spec] for spec in baselines], {}
                for group in _group_by_backlog(profiles):
                    for name, comparison in _compare(plan, stage, group, workers, plain).items():
                        progress(f"{plan.broker} {name}: {comparison.ratio}")
                        comparisons[name] = comparison
                results.comparisons |= {name: comparisons[name] for name in profiles}
                if "bare" in profiles:
                    subject = workers[Spec(profiles["bare"].kind, setup)]
                    results.footprints = _footprints(plan, stage, {BASELINE: plain[0], SUBJECT: subject})
        if "enqueue" in plan.profiles:
            results.sending = sending.measure(plan.broker, plan.singles)
    return results


def _describe_workers(name: str) -> tuple[str, str, int | None]:
    """Return what profiles must have in common to share their workers."""
    profile = PROFILES[name]
    return profile.setup, profile.baseline, profile.concurrency


def _group_by_backlog(profiles: Mapping[str, Profile]) -> Iterable[dict[str, Profile]]:
    """Group the profiles whose baseline drains the same backlog, so that it runs once a round for all of them."""
    groups: dict[tuple[str, float], dict[str, Profile]] = defaultdict(dict)
    for name, profile in profiles.items():
        groups[profile.baseline_workload, profile.size][name] = profile
    return groups.values()


def _compare(
    plan: Plan, stage: Stage, profiles: Mapping[str, Profile], workers: Mapping[Spec, Variant], baselines: list[Variant]
) -> dict[str, Comparison]:
    """Measure one group of `_group_by_backlog` in the same rounds."""
    first = next(iter(profiles.values()))
    jobs = plan.count_jobs(first)
    plain = _choose_baselines([one.with_workload(first.baseline_workload) for one in baselines], jobs)
    turns = []
    with ExitStack() as stack:
        for name, profile in profiles.items():
            rounds = plan.count_rounds(profile)
            if profile.kind == "ceiling":
                stack.callback((ceiling := Ceiling(stage, plan.concurrency)).stop)
                turns.append(Turn(f"{name}/{SUBJECT}", ceiling, jobs, rounds))
                continue
            revisions = {SUBJECT: "", REVISION: plan.revision} if plan.revision else {SUBJECT: ""}
            for role, revision in revisions.items():
                worker = workers[Spec(profile.kind, profile.setup, revision=revision)]
                turns.append(Turn(f"{name}/{role}", worker.with_workload(profile.workload), jobs, rounds))
        turns += [Turn(role, variant, jobs) for role, variant in plain.items()]
        measured = in_turn(turns, max(map(plan.count_rounds, profiles.values())))
    prefetches = {role: variant.spec.prefetch for role, variant in plain.items()}
    return {name: Comparison(_select_rounds(measured, name), prefetches) for name in profiles}


def _choose_baselines(baselines: list[Variant], jobs: int) -> dict[str, Variant]:
    """Return the worker with Celery's default prefetch multiplier, and the winner of a trial if that is another."""
    best = fastest(baselines, jobs)
    default = next((one for one in baselines if one.spec.prefetch == DEFAULT_PREFETCH), best)
    return {BASELINE: default} if best is default else {BASELINE: default, TUNED: best}


def _select_rounds(rounds: Rounds, name: str) -> Rounds:
    """Return the rounds in which a profile took part, with its own samples and the baselines' by role."""
    roles = {f"{name}/{SUBJECT}": SUBJECT, f"{name}/{REVISION}": REVISION, BASELINE: BASELINE, TUNED: TUNED}
    by_role = ({role: samples[turn] for turn, role in roles.items() if turn in samples} for samples in rounds)
    return [samples for samples in by_role if SUBJECT in samples]


def _footprints(plan: Plan, stage: Stage, variants: dict[str, Variant]) -> dict[str, Footprint]:
    counted = traffic.count([*variants.values()], stage.postgres, stage.sql)
    timed = latencies([*variants.values()], plan.singles, interval=0.01)
    return {
        role: Footprint(memory(family(one.pids())), len(one.backends()), timed[one.name], counted[one.name])
        for role, one in variants.items()
    }
