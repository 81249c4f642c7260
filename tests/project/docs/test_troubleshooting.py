"""The troubleshooting page quotes messages that the product still has."""

import ast
import asyncio.tasks
import logging
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

import harness
from harness.failures.failure import Reason
from harness.observe.reports import log_event
from harness.outcomes.outcome import JobDead, JobDeferred, JobDuplicate, JobStale
from tests.project.docs.pages import DOCS

PAGE = DOCS / "howto" / "troubleshooting.md"
#: The page also quotes one error of asyncio.
SOURCES = [*Path(harness.__file__).parent.rglob("*.py"), Path(asyncio.tasks.__file__)]


def read_quotes() -> list[str]:
    """Return the code spans in the first column of the page's tables."""
    cells = re.findall(r"^\| (.+?) \| ", PAGE.read_text(encoding="utf-8"), re.M)
    return [quote for cell in cells for quote in re.findall(r"`([^`]+)`", cell)]


def find_strings(source: str) -> Iterator[str]:
    """Yield the strings of a module, without its docstrings. In an f-string, `{}` stands for each value."""
    docstrings = set()
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Expr):
            docstrings.add(node.value)
        elif isinstance(node, ast.JoinedStr):
            yield "".join(str(part.value) if isinstance(part, ast.Constant) else "{}" for part in node.values)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in docstrings:
            yield node.value


def is_quoted(quote: str, text: str) -> bool:
    """Return whether one line of `text` has the quote, with anything in place of each ellipsis."""
    return re.search(".+".join(map(re.escape, quote.split("…"))), text) is not None


def log_outcomes() -> None:
    job = {"service": "shop", "consumer": "shop/ship", "job_id": "order-1", "task": "ship", "correlation_id": "order-1"}
    log_event(JobDuplicate(**job))
    log_event(JobStale(**job))
    log_event(JobDeferred(**job, attempt=1, delay=30, error_type="TimeoutError"))
    error = {"error_type": "TimeoutError", "message": "no answer", "traceback": "", "fingerprint": "0"}
    for reason in Reason:
        log_event(JobDead(**job, **error, reason=reason, dead_letter_id=1))


def test_every_quoted_message_exists(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.INFO, "harness.events"):
        log_outcomes()
    strings = [each for file in SOURCES for each in find_strings(file.read_text(encoding="utf-8"))]
    text = "\n".join([*caplog.messages, *strings])
    quotes = read_quotes()
    assert len(quotes) > 40
    assert [quote for quote in quotes if not is_quoted(quote, text)] == []


@pytest.mark.parametrize(
    ("source", "is_found"),
    [
        ('raise Error(f"Job {name} was " "refused.")', True),
        ('log.warning("Job %s was refused.", name)', True),
        ('raise Error(f"Job {name} was rejected.")', False),
        ('"""Job 7 was refused."""  # Job 7 was refused.', False),
    ],
)
def test_quote_is_found_only_in_a_message(source: str, is_found: bool) -> None:
    assert is_quoted("Job … was refused", "\n".join(find_strings(source))) is is_found
