"""Ask the installed Celery and kombu what they offer."""

import inspect

import kombu
from celery import Celery, Task
from celery.app.amqp import AMQP
from celery.app.defaults import DEFAULTS
from celery.app.task import Context
from celery.bin.worker import worker
from celery.worker.control import Panel
from celery.worker.request import Request
from kombu.transport.redis import Channel


def list_names() -> set[str]:
    """Return every name, with its kind as a prefix."""
    send_message = AMQP(Celery(set_as_current=False)).send_task_message
    kinds = {
        "setting": DEFAULTS,
        "worker": [parameter.name for parameter in worker.params],
        "option": _list_parameters(Task.apply_async, Celery.send_task, send_message, kombu.Producer.publish),
        "control": [name for name, command in Panel.data.items() if command.__module__.startswith("celery.")],
        "request": list_attributes(Context) + list_attributes(Request),
        "redis": Channel.from_transport_options,
    }
    return {f"{kind}:{name}" for kind, names in kinds.items() for name in names}


def list_attributes(cls: type) -> list[str]:
    return [name for name, value in vars(cls).items() if not name.startswith("_") and not callable(value)]


def _list_parameters(*functions) -> set[str]:
    parameters = [each for function in functions for each in inspect.signature(function).parameters.values()]
    return {each.name for each in parameters if each.kind is not each.VAR_KEYWORD} - {"self"}


def expand(**kinds: str) -> frozenset[str]:
    """Return the prefixed names for the words of each kind."""
    return frozenset(f"{kind}:{name}" for kind, names in kinds.items() for name in names.split())
