"""The campaign's limits and sizes."""

from dataclasses import dataclass

#: For each key: the slots of `builds`, the starts per second of `calls` and `syncs`, and the burst of `syncs`.
SLOTS, RATE, BURST = 2, 5, 3
#: Seconds: the lease of a run, and a job's duration when use is measured.
LEASE, JOB_SECONDS = 6.0, 0.5


@dataclass(frozen=True)
class Plan:
    """Seconds of faults and of each measurement of use, the jobs that wait, and the throughput's jobs and rounds."""

    faults: float = 60.0
    use: float = 15.0
    waiting: int = 100_000
    throughput: int = 1000
    rounds: int = 9


SHORT = Plan(faults=6.0, use=4.0, waiting=5000, throughput=600, rounds=3)
