"""Smoke tests of `python -m benchmarks --quick` on real servers and workers.

They make no timing assertions. Use `make bench` on a quiet machine to measure speed.
"""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.counting import microseconds
from tests.rigs.forked import celery
from tests.rigs.workers import State

pytestmark = pytest.mark.process
ROOT = Path(__file__).parents[3]


def test_quick_benchmark_runs(tmp_path: Path) -> None:
    results = tmp_path / "RESULTS.md"
    words = ["--quick", "--broker", "redis", "--results", str(results)]
    profiles = ["remote", "bare", "enqueue", "chains"]
    words += [f"--profile={name}" for name in profiles]
    run = celery(["benchmarks/__main__.py", *words], os.environ, ROOT, timeout=300, programs=5)
    assert run.returncode == 0, run.stderr[-3000:]
    ratios = re.findall(r" (\w+)=\d+\.\d\d", run.stdout.splitlines()[-1])
    assert ratios == [f"redis_{name}" for name in profiles]
    round_trips = re.findall(r"^\| (baseline|harness) \|.* (\S+) \|$", run.stdout, re.MULTILINE)
    assert round_trips == [("baseline", "3"), ("harness", "3")]
    assert "| Bare, chains of five | " in results.read_text()


def test_distance_benchmark_runs(tmp_path: Path) -> None:
    results = tmp_path / "RESULTS.md"
    words = ["--only=async", "--only=request", "--rounds=1", "--jobs=20", "--requests=2", "--prefetch=4"]
    words += ["--results", str(results)]
    run = celery(["benchmarks/distance/__main__.py", *words], os.environ, ROOT, timeout=300, programs=2)
    assert run.returncode == 0, run.stderr[-3000:]
    assert re.search(r"\| An async job on asyncpg \| 6\S* \| 4\S* \| \d", results.read_text())
    assert "| A request that enqueues, on psycopg2 | 5 | 3 | " in results.read_text()


def test_upper_bound_commits_a_fence_with_each_row(servers) -> None:
    url = servers.databases().make()
    state = State(url)
    try:
        if not state.sql("SELECT to_regprocedure('uuidv7()')")[0][0]:
            pytest.skip("the benchmarks need PostgreSQL 18")
        state.sql("CREATE SCHEMA bench CREATE TABLE ledger (account_id int, points int, sent float8); SELECT 1")
        env = os.environ | {"HARNESS_DATABASE_URL": url, "CELERY_BROKER_URL": "memory://"}
        subprocess.run(
            [sys.executable, "-m", "benchmarks.ceiling", "2", "3"], cwd=ROOT, env=env, timeout=120, check=True
        )
        assert len(state.sql("SELECT 1 FROM bench.ledger l JOIN core.processed_jobs f ON f.xmin = l.xmin")) == 6
    finally:
        state.close()
        servers.databases().drop(url)


def test_peer_benchmark_runs(tmp_path: Path) -> None:
    """Skips the peers that need the separate environment of `make bench NAME=peers`."""
    results = tmp_path / "results.json"
    words = ["--only", "lists", "--broker", "redis", "--rounds", "1", "--jobs", "100", "--no-accidents"]
    words += ["--results", str(results)]
    run = celery(["benchmarks/peers/__main__.py", *words], os.environ, ROOT, timeout=300, programs=4)
    assert run.returncode == 0, run.stderr[-3000:]
    assert re.fullmatch(r"bench-peers: unfenced=1\.00 lists=\d+\.\d\d pgbench=\d+\.\d\d", run.stdout.splitlines()[-1])
    assert json.loads(results.read_text())["redis"]["contenders"]["lists"]["rate"][0] > 0


def test_counting_overhead_is_measured() -> None:
    assert microseconds(jobs=2000) > 0


@pytest.mark.skipif(not (ROOT / ".git").exists(), reason="needs the repository's history")
def test_revision_runs_as_a_second_baseline() -> None:
    words = ["--quick", "--broker", "redis", "--profile", "enqueue", "--revision", "baec6314"]
    # A forked program would have the working tree's harness imported already.
    run = subprocess.run([sys.executable, "-m", "benchmarks", *words], cwd=ROOT, capture_output=True, text=True)
    assert run.returncode == 0, run.stderr[-3000:]
    assert re.search(r"\| this / baec6314\w* \|.*\n.*\n\| enqueue (\| \d+\.\d\d \[.*?\] ){3}\|", run.stdout)


def test_width_times_every_interface_and_sorts_the_worst_first():
    command = [sys.executable, "-m", "benchmarks.width", "--jobs=5", "--rounds=1"]
    run = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert run.returncode == 0, run.stderr[-3000:]
    rows = [[cell.strip() for cell in line.split("|")[1:-1]] for line in run.stdout.splitlines() if ": `" in line]
    assert {row[0].split(":")[0] for row in rows} == {"worker", "python", "cli", "api", "console", "pytest", "import"}
    gaps = [max(float(row[3]) / int(row[4]), *map(float, row[5].replace("-", "0").split(","))) for row in rows]
    assert gaps[0] >= max(gaps) - 0.1
