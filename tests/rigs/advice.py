"""Find the warnings that say how one transaction has surprised a job."""

import re

WORDS = {
    "failure write": "saved a change while it handled an error",
    "attempt write": "called retry() after writes that a plain task would have committed",
    "ID for text": ": str, but is sent a value of type",
}


def find_advice(log: str) -> list[tuple[str, str]]:
    """Return the job and the kind of each such warning in a log."""
    found = re.findall(r"\bJob (\S+) (.*)", log)
    return [(job, kind) for job, text in found for kind, words in WORDS.items() if words in text]
