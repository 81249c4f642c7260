"""Read from a task's message which workflow it belongs to, and which steps follow it."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from typing import Any, NamedTuple

from harness.arguments.message import job_key
from harness.core.text import bounded

#: Maximum number of the next steps that are kept. The last step is kept as well.
MAX_STEPS = 5


class Workflow(NamedTuple):
    """What a message says about its workflow, besides its root and parent.

    Attributes:
        links: The IDs of its groups and of its last step. Tasks that share one belong together, whatever their roots.
        steps: The ID and task of the steps that follow it, in order.
    """

    links: Sequence[str] = ()
    steps: Sequence[Sequence[str]] = ()


def get_payload(message: Any) -> Any:
    """Return the body of a kombu message if the worker has decoded it. Decoding can run the application's code."""
    return getattr(message, "_decoded_cache", None)


def read_workflow(headers: Mapping[str, Any], payload: Any) -> Workflow:
    """Interpret a message's headers and its decoded body. Never raises for their content."""
    ids = [headers.get("group")]
    signatures = []
    with suppress(AttributeError, LookupError, TypeError, RecursionError):  # protocol 1, or a malformed canvas
        embed = payload[2]
        if embed.get("chain") or embed.get("chord"):
            chain = embed.get("chain") or []  # the last step comes first
            signatures = [*islice(_flatten([*chain[: -MAX_STEPS - 1 : -1], embed.get("chord")]), MAX_STEPS)]
            final = embed.get("chord") or chain[0]
            ids.append(final["options"].get("task_id"))  # a group's own
            for last in _flatten_last(final):
                signatures.append(last)
                ids += [last["options"].get("group_id"), last["options"].get("task_id")]
    steps = {
        job_key(each["options"]["task_id"], b""): bounded(str(each.get("task")), 255)
        for each in signatures
        if each["options"].get("task_id")
    }
    return Workflow([*dict.fromkeys(job_key(each, b"") for each in ids if each)], [*map(list, steps.items())])


def _flatten(signatures: Any) -> Iterator[Mapping[str, Any]]:
    """Yield the signatures of single tasks, in the order in which they run."""
    for each in filter(None, signatures):
        if each.get("subtask_type"):
            yield from _flatten(_list_parts(each))
        elif isinstance(each["options"], Mapping):
            yield each


def _flatten_last(signature: Mapping[str, Any]) -> Iterator[Mapping[str, Any]]:
    """Yield the last single task of a signature, and the body of the chord that waits for it."""
    while signature.get("subtask_type"):
        signature = _list_parts(signature)[-1]
    yield from _flatten([signature])
    if body := signature["options"].get("chord"):
        yield from _flatten_last(body)


def _list_parts(signature: Mapping[str, Any]) -> list[Any]:
    parts = signature["kwargs"]
    header = parts.get("header") or parts.get("tasks") or []
    return [*filter(None, [*([header] if isinstance(header, Mapping) else header), parts.get("body")])]
