"""The options that `harness adopt` suggests in place of a task's own lock."""

import re

import pytest

from harness import Unique
from harness.ops.cli.adopt import LOCK_ADVICE
from tests.testing.conftest import app, harness, harness_app, harness_database_url

__all__ = ["app", "harness", "harness_app", "harness_database_url"]


@pytest.fixture
def reindex(harness):
    """Return a job with the suggested options, whose lock covers only one of its two arguments."""
    suggested = re.findall(r'lock="[^"]*"|unique=Unique\(.*?\)', LOCK_ADVICE)
    options = eval(f"dict({', '.join(suggested)})", {"Unique": Unique})

    @harness.job(name="reindex", shared=False, atomic=False, retry=(), **options)
    def reindex(argument, page):
        pages.append(page)

    pages = reindex.pages = []
    return reindex


def test_backlog_under_one_lock_runs_every_distinct_job(reindex, harness_jobs):
    for page in range(3):
        reindex.delay("account", page)
    harness_jobs.drain()
    assert sorted(reindex.pages) == [0, 1, 2]


def test_duplicate_of_a_running_job_is_skipped(reindex, harness_jobs):
    with harness_jobs.running(reindex, "account", 0):
        reindex.delay("account", 0)
        harness_jobs.drain()
    harness_jobs.drain()
    assert reindex.pages == []
