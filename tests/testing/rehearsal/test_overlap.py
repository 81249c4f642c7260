"""A rehearsal of overlapping jobs and lost connections, and its remedies. The checks are in `project`."""

from tests.testing.rehearsal.projects import run_checks


def test_overlaps_and_outages_are_found(tmp_path, database, redis_url):
    assert "15 passed" in run_checks(tmp_path, database, redis_url, "check_overlap.py")
