"""Measure the CPU cost of `harness_metrics_port` per job: `python -m benchmarks.counting`.

No job runs. This covers counting a reply, publishing the totals every two seconds, pickling the longer reply and
reading the clock four times.
"""

import pickle
import time

from harness.outcomes.outcome import Times
from harness.worker.pool.child import Reply
from harness.worker.reporting.counters import WorkerCounts

#: The jobs that a busy worker runs between two publications, and the number of task types.
BATCH, KINDS = 1000, 10


def microseconds(jobs: int = 100_000) -> float:
    """Return the CPU time per job in µs."""
    counts = WorkerCounts("shop")
    names = [(f"shop/job{number % KINDS}", f"job {number}") for number in range(jobs)]
    began = time.process_time()
    for _ in names:
        pickle.loads(pickle.dumps(Reply("completed")))
    baseline = time.process_time() - began
    began = time.process_time()
    for number, (consumer, job_id) in enumerate(names):
        started = time.perf_counter()
        fenced, worked = time.perf_counter(), time.perf_counter()
        times = Times(fenced - started, worked - fenced, time.perf_counter() - worked)
        reply = pickle.loads(pickle.dumps(Reply("completed", times=tuple(times), delay=0.01)))
        counts.job(consumer, job_id, reply.outcome, reply.cause, reply.times, reply.delay)
        if number % BATCH == 0:
            counts.publish(1, 4)
    return (time.process_time() - began - baseline) / jobs * 1e6


if __name__ == "__main__":
    print(f"counting: {min(microseconds() for _ in range(3)):.1f} µs of processor time a job")
