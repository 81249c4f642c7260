"""A slice of the silent network campaign."""

import random

import pytest

from tests.campaigns.runner.command import Run
from tests.campaigns.silence.run import FAULTS, LISTENER, Case, run_cases

_seeded = random.Random(1)
SHORT = sorted(name for name, fault in FAULTS.items() if not fault.outlasts_lease)


@pytest.mark.parametrize(
    ("broker", "case"),
    [
        ("postgresql", Case("acknowledge", "before", "long-partition")),
        ("postgresql", Case("acknowledge", "after", "replaced-proxy")),
        ("postgresql", Case("work", "before", "hung-proxy")),
        ("postgresql", Case(LISTENER, "before", "dead-connection")),
        ("postgresql", Case(_seeded.choice(["settle", "lease", "verdict"]), "after", _seeded.choice(SHORT))),
        pytest.param("redis", Case("lease", "before", "hung-proxy"), marks=pytest.mark.redis),
    ],
    ids=str,
)
def test_work_resumes_and_nothing_runs_twice(servers, tmp_path, broker, case):
    report = run_cases(Run(servers, broker, tmp_path), [case])
    assert (report.broken, report.counts["cases"]) == ({}, 1)
