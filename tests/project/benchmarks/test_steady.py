"""The benchmark of jobs at an ordinary rate counts every process and statement."""

import os

import pytest

from benchmarks.recording import read_record
from benchmarks.steady import PLAIN, WAYS, count_statements
from tests.rigs.forked import celery
from tests.rigs.workers import ROOT


def test_only_semicolons_between_statements_count():
    assert count_statements(["BEGIN; SELECT 'a;''b' -- c; it's\n FROM d;", "", "COMMIT"]) == 3


@pytest.mark.process
def test_steady_benchmark_publishes_its_section(tmp_path):
    page = tmp_path / "RESULTS.md"
    words = ["--only=enqueue", "--jobs=5", "--rounds=1", f"--results={page}"]
    run = celery(["benchmarks/steady.py", *words], os.environ, ROOT, timeout=300, programs=4)
    assert run.returncode == 0, run.stderr[-3000:]
    cells = {(each.row, each.column): each.value for each in read_record(page).figures["steady"]}
    assert float(cells[PLAIN.title, "Statements"]) >= 3
    assert float(cells[WAYS["enqueue"].title, "Statements"]) > float(cells[WAYS["enqueue"].title, "Round trips"]) > 6
    assert "| Per job, at 10 a second |" in page.read_text()
