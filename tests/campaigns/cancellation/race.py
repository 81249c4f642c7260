"""Cancel jobs at the moment of their commit."""

import random
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

from tests.features.status.site import Site

#: The initial and the least number of seconds by which an answer moves the next cancellation.
STEP, FINEST_STEP = 0.004, 0.0005


def race(site: Site, count: int, seed: int = 0) -> Counter[tuple[str, int]]:
    """Count the pairs of an answer of `cancel()` and the number of effects that its job had in the end.

    Each "cancelled" delays the next cancellation and each "too_late" advances it, so that they gather at the commit.
    """
    answers: Counter[tuple[str, int]] = Counter()
    jitter, lead, step, previous = random.Random(seed), 0.0, STEP, None

    def cancel(job_id: str, delay: float) -> str:
        time.sleep(delay)
        return str(site.harness.cancel(job_id))

    with ThreadPoolExecutor(1) as pool:
        for _ in range(count):
            offset = lead + jitter.uniform(-step, step)
            with site.running("races") as job_id:
                future = pool.submit(cancel, job_id, max(0.0, -offset))
                time.sleep(max(0.0, offset))
            answer, status = future.result(), site.wait(job_id)
            assert status.state == {"cancelled": "cancelled", "too_late": "done"}[answer], status
            answers[answer, site.state.effects(job_id)] += 1
            step = min(2 * step, 1.0) if answer == previous else max(step / 4, FINEST_STEP)
            lead, previous = lead + (step if answer == "too_late" else -step), answer
    return answers
