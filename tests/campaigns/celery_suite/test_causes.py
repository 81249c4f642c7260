"""Classification of the results of Celery's suite."""

import json
from pathlib import Path

from tests.campaigns.celery_suite.__main__ import Result, read


def test_result_uses_worst_phase_and_dead_letter_cause(tmp_path: Path) -> None:
    refused = ["add_replaced", "permanent", "UsageError", "replace() is not supported in a job"]
    other = ["add", "exhausted", "ValueError", "no 17"]
    entry = [
        {"test": "good", "outcome": "passed", "error": "", "letters": []},
        {"test": "refused", "outcome": "failed", "error": "TimeoutError", "letters": [other, refused]},
        {"test": "refused", "outcome": "passed", "error": "", "letters": []},
        {"test": "dead", "outcome": "failed", "error": "TimeoutError", "letters": [other]},
        {"test": "late", "outcome": "failed", "error": "TimeoutError: 5 s\nmore", "letters": []},
    ]
    record = tmp_path / "record"
    record.write_text("".join(json.dumps(line) + "\n" for line in entry))
    assert read(record) == {
        "good": Result("passed"),
        "refused": Result("failed", "on purpose: replace() is not supported"),
        "dead": Result("failed", "add: exhausted: ValueError: no …"),
        "late": Result("failed", "TimeoutError: … s"),
    }
