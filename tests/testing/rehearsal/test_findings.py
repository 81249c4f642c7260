"""A rehearsal finds each common mistake, and passes its corrected twin. The checks are in `project`."""

from tests.testing.rehearsal.projects import run_checks


def test_faulty_jobs_fail_and_their_twins_pass(tmp_path, database, redis_url):
    assert "18 passed" in run_checks(tmp_path, database, redis_url, "check_findings.py")
