"""A check that raises is reported, because it may hide a broken guarantee."""

import json

import pytest

from harness import Policy
from tests.ops.checks.rig import CheckedApp, checked_app, named, start


def never(state: object) -> bool:
    raise LookupError("no such state")


def add(harness: object) -> None:
    @harness.job(name="other", shared=False, policy=Policy(stop=never, reason="test"))  # type: ignore[attr-defined]
    def other() -> None: ...


def test_crashed_check_reports_its_location_and_exits_with_1(database: str, caplog: pytest.LogCaptureFixture) -> None:
    with checked_app(database, "memory://", jobs=add) as checked:
        result = checked.run()
        text = " ".join(result.stdout.split())
        assert result.exit_code == 1
        assert "UNKNOWN fence-ttl The check itself failed: LookupError: no such state (test_crash.py:" in text
        assert "in never) A broken guarantee may have gone undetected. → Inspect the check's inputs" in text
        report = json.loads(checked.run("--json").stdout)
        assert (report["ok"], report["counts"]["unknown"] > 0) == (False, True)
        assert _accepted(checked) == 0
        refused, lines = start(checked, caplog)
    assert refused == ""
    assert len(named(lines, "fence-ttl")) == 1


def _accepted(checked: CheckedApp) -> int:
    return checked.run("--accept", "fence-ttl").exit_code
