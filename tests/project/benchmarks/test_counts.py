"""A job's Python calls and SQL statements stay within 5% of those recorded in benchmarks/counts.json."""

import json
import os
import re
from pathlib import Path

import pytest

from benchmarks.counts import RECORD, SETUPS
from tests.rigs.forked import celery

pytestmark = pytest.mark.process
ROOT = Path(__file__).parents[3]
TOLERANCE = 1.05


@pytest.fixture(scope="module")
def counts() -> dict[str, dict[str, float]]:
    run = celery(["benchmarks/counts.py", "--no-instructions"], os.environ, ROOT, timeout=600, programs=5)
    assert run.returncode == 0, run.stderr[-3000:]
    rows = re.findall(r"^\| (.+?) \| ([\d,]+) \| ([\d.]+) \| ([\d.]+) \|", run.stdout, re.MULTILINE)
    return {
        name: dict(zip(("calls", "statements", "round_trips"), (float(n.replace(",", "")) for n in row), strict=True))
        for name, *row in rows
    }


@pytest.mark.parametrize("setup", SETUPS)
def test_work_per_job_has_not_risen(counts: dict[str, dict[str, float]], setup: str) -> None:
    recorded = json.loads(RECORD.read_text())[setup]
    risen = {
        name: (was, counts[setup][name]) for name, was in recorded.items() if counts[setup][name] > was * TOLERANCE
    }
    assert not risen, 'Find the cause with `make bench NAME=counts ARGS="--functions 100"`, or accept it with --record.'
    assert counts[setup]["calls"] > recorded["calls"] / 2, "The count has missed most of the job."
