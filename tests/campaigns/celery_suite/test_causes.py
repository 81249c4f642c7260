"""Classification of the results of Celery's suite."""

import json
from pathlib import Path

from tests.campaigns.celery_suite.__main__ import Ended, read


def test_the_worst_phase_counts_and_the_dead_letter_is_the_cause(tmp_path: Path) -> None:
    refused = ["add_replaced", "permanent", "UsageError", "replace() is not supported in a job"]
    other = ["add", "exhausted", "ValueError", "no 17"]
    said = [
        {"test": "good", "outcome": "passed", "error": "", "letters": []},
        {"test": "refused", "outcome": "failed", "error": "TimeoutError", "letters": [other, refused]},
        {"test": "refused", "outcome": "passed", "error": "", "letters": []},
        {"test": "dead", "outcome": "failed", "error": "TimeoutError", "letters": [other]},
        {"test": "late", "outcome": "failed", "error": "TimeoutError: 5 s\nmore", "letters": []},
    ]
    record = tmp_path / "record"
    record.write_text("".join(json.dumps(line) + "\n" for line in said))
    assert read(record) == {
        "good": Ended("passed"),
        "refused": Ended("failed", "on purpose: replace() is not supported"),
        "dead": Ended("failed", "add: exhausted: ValueError: no …"),
        "late": Ended("failed", "TimeoutError: … s"),
    }
