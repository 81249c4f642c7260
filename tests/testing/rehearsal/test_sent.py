"""A rehearsal of the jobs that a job sends, and the remedies for lost work. The checks are in `project`."""

from dataclasses import dataclass
from decimal import Decimal

import pytest

from harness.testing.rehearsal.direction import find_direction
from tests.testing.rehearsal.projects import run_checks


def test_sent_jobs_get_faults(tmp_path, database, redis_url):
    assert "11 passed" in run_checks(tmp_path, database, redis_url, "check_sent.py")


def test_sent_jobs_get_faults_without_a_broker(tmp_path, database, redis_url):
    selection = ("check_sent.py", "-k", "gets_alone or duplicates")
    assert "2 passed" in run_checks(tmp_path, database, redis_url, *selection, driver="psycopg", broker="harness://")


@dataclass
class Observed:
    state: str
    mails: int


@pytest.mark.parametrize(
    ("before", "expected", "value", "direction"),
    [
        (0, 3, 2, "lost"),
        (0, 1, 2, "repeated"),
        (100, 90, 80, "repeated"),
        (None, Decimal(5), Decimal(10), "repeated"),
        ("new", "sent", "new", "lost"),
        ("new", "sent", "failed", "unknown"),
        (("due", 0), ("paid", 1), ("paid", 0), "lost"),
        ([], ["a", "b"], ["a"], "lost"),
        ([], ["a", "b"], ["a", "a", "b"], "repeated"),
        ({}, {"mails": 1, "calls": 1}, {"mails": 2, "calls": 1}, "repeated"),
        ((0, 0), (1, 1), (0, 2), "unknown"),
        (Observed("due", 0), Observed("paid", 1), Observed("paid", 0), "lost"),
    ],
)
def test_direction_of_a_wrong_value(before, expected, value, direction):
    assert find_direction(before, expected, value).name == direction
