"""Pass arguments through a message to the history's describer."""

from typing import Any

from kombu.utils.json import dumps

from harness.arguments.message import Message
from harness.features.history.describe import Describer


def build_message(describer: Describer, args: Any = (), kwargs: Any = None, **options: Any) -> Message:
    headers, _, body, _ = describer.harness.app.amqp.as_task_v2("id", "any", args, kwargs or {}, **options)
    return Message(dumps(body).encode(), "application/json", "utf-8", headers, {}, "jobs")


def read(describer: Describer, *args: Any, task: str = "any", **kwargs: Any) -> tuple[Any, bool]:
    """Return what the describer reads from a message with these arguments."""
    return describer.read_arguments(task, build_message(describer, args, kwargs))
