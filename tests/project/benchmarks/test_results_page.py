"""The results page matches its record, and a partial run replaces only its own rows."""

import json
import shutil
from pathlib import Path

from benchmarks import report
from benchmarks.run import BASELINE, SUBJECT, TUNED, Comparison, Plan, Results
from benchmarks.variants import Sample


def run_of(**rates: float) -> Results:
    samples = {role: Sample(rate, 0, 0, 0, 0, 0) for role, rate in rates.items()}
    return Results(Plan("redis"), "18", {"sessions": Comparison([samples], {BASELINE: 4, TUNED: 64})})


def test_page_matches_record() -> None:
    record = json.loads(report.record_path(report.RESULTS).read_text(encoding="utf-8"))
    assert report.markdown(record) == report.RESULTS.read_text(encoding="utf-8")


def test_partial_run_keeps_other_rows(tmp_path: Path) -> None:
    page = tmp_path / "RESULTS.md"
    shutil.copy(report.record_path(report.RESULTS), tmp_path)
    report.publish([run_of(**{SUBJECT: 900, BASELINE: 100, TUNED: 300})], 7.5, page)
    lines = page.read_text(encoding="utf-8").splitlines()
    [row] = [line.split(" | ") for line in lines if '`sessions=`, `track=["*"]`' in line]
    assert (row[1], row[3]) == ("9.00 [9.00, 9.00]", "3.00 [3.00, 3.00]")
    [slow] = [line for line in report.RESULTS.read_text(encoding="utf-8").splitlines() if "20 ms job" in line]
    assert slow in lines
    assert any("load 7.5" in line and line.endswith(": sessions on Redis.") for line in lines)


def test_best_baseline_is_never_slower_than_the_default() -> None:
    [comparison] = run_of(**{SUBJECT: 200, BASELINE: 100, TUNED: 50}).comparisons.values()
    assert (comparison.best_ratio.value, comparison.prefetch) == (2.0, 4)
