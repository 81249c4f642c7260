"""Reword advice, which names the CLI's options, for the pages and for the HTTP API."""

from dataclasses import replace

from harness.failures.reasons import Advice

TO_QUEUE = "the field “To queue”"
#: How the pages name each option.
_LABELS = {"--to-queue": TO_QUEUE, "--current-limits": "“Use the current time limits”"}


def name_fields(advice: str) -> str:
    """Name the fields of the pages' forms."""
    for option, label in _LABELS.items():
        advice = advice.replace(f"with {option}", f"with {label}")
    return advice


def name_keys(advice: Advice) -> Advice:
    """Name the keys of a replay's JSON body."""
    do = advice.do
    for option in _LABELS:
        do = do.replace(f"with {option}", f"with {option.removeprefix('--').replace('-', '_')}")
    return replace(advice, do=do)
