"""A rehearsal of checkpoints, external effects, waits and loops. The checks are in `project`."""

from tests.testing.rehearsal.projects import run_checks


def test_features_are_rehearsed(tmp_path, database, redis_url):
    assert "22 passed" in run_checks(tmp_path, database, redis_url, "check_features.py", "-k", "not long")


def test_long_loop_is_rehearsed(tmp_path, database, redis_url):
    assert "1 passed" in run_checks(tmp_path, database, redis_url, "check_features.py::test_loop_is_left_out[long]")
