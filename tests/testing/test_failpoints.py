"""Fail points can be armed, match the code, and are inactive in production."""

import re
from pathlib import Path

import pytest

import harness
from harness.core import failpoints as hooks
from harness.db.database import Database
from harness.testing import failpoints
from harness.testing.failpoints import POINTS, FailPointError, Fault

PACKAGE = Path(harness.__file__).parent


def test_invalid_fail_point_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match=r"Unknown fail point 'nowhere'.*after_commit"):
        failpoints.arm(tmp_path, "nowhere", "kill_worker")
    with pytest.raises(ValueError, match="raise_error is supported only at before_handler, after_handler"):
        failpoints.arm(tmp_path, "after_commit", "raise_error")
    with pytest.raises(ValueError, match="no connection to PostgreSQL"):
        failpoints.arm(tmp_path, "before_ack", Fault.lose_database)
    with pytest.raises(ValueError, match="explode"):
        failpoints.arm(tmp_path, "before_ack", "explode")


def test_point_fires_as_often_as_it_was_armed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(failpoints.VARIABLE, str(tmp_path))
    first = failpoints.arm(tmp_path, "before_handler", "raise_error", "a/b", times=2)
    other = failpoints.arm(tmp_path, "before_handler", "raise_error", "other")
    failpoints.hit("before_handler", "c")
    failpoints.hit("after_handler", "a/b")
    for count in (1, 2):
        with pytest.raises(FailPointError, match="before_handler of job a/b"):
            failpoints.hit("before_handler", "a/b")
        assert first.fired == count
    failpoints.hit("before_handler", "a/b")
    other.disarm()
    failpoints.hit("before_handler", "other")
    assert (first.fired, other.fired) == (2, 0)


def test_declared_points_match_the_code() -> None:
    files = [file for file in PACKAGE.rglob("*.py") if file.relative_to(PACKAGE).parts[0] != "testing"]
    source = "".join(file.read_text() for file in files)
    passed = set(re.findall(r'\bfailpoint\("([^"]+)"', source))
    begun = set(re.findall(r'\b(?:begin|lock_dead_letter|_commit|return_to_relay)\((?:context, )?"([^"]+)"', source))
    assert {place for place in passed if failpoints.point_at(place) is None} == set()
    places = passed | {f"{name} {when}" for name in begun for when in ("written", "committed")}
    places |= {f"before {name}" for name in begun}
    assert {failpoints.point_at(place) for place in places} - {None} == POINTS.keys()


def test_each_transaction_of_the_product_has_a_name() -> None:
    unnamed = {file.relative_to(PACKAGE) for file in PACKAGE.rglob("*.py") if "database.begin()" in file.read_text()}
    assert {file.parts[0] for file in unnamed} <= {"testing"}


def test_transaction_announces_its_points(database: str, monkeypatch: pytest.MonkeyPatch) -> None:
    passed: list[tuple[str, str]] = []
    monkeypatch.setattr(hooks, "watcher", lambda place, job_id: passed.append((place, job_id)))
    here = Database(database)
    with here.begin("verdict", "j"):
        assert passed == [("before verdict", "j")]
    assert passed[1:] == [("verdict written", "j"), ("verdict committed", "j")]
    with pytest.raises(ZeroDivisionError), here.begin("claim"):
        raise ZeroDivisionError
    assert passed[3:] == [("before claim", "")]
    here.dispose()


def test_fail_points_are_inactive_by_default(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(failpoints.VARIABLE, raising=False)
    failpoints.install()
    assert hooks.watcher is None
