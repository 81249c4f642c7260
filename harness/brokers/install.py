"""Make an app publish through `harness.brokers.sending`, which loads when Celery's own `app.amqp` would."""

from collections.abc import Callable
from functools import partial
from typing import Any

from celery import Celery
from kombu.utils.imports import symbol_by_name

from harness.brokers import literals  # noqa: F401  # any process may decode a message or result that has its marker
lazy from harness.brokers.sending import amqp_class


def install(app: Celery, find_sink: Callable[[], object], tracks_tasks: Callable[[], bool] = lambda: False) -> None:
    """Replace the class of `app.amqp`.

    Whenever `find_sink` returns a sink, that gets the message instead. If the app `tracks_tasks`, the messages of
    plain tasks get a send time.
    """
    app.harness_find_sink = find_sink
    app.harness_tracks_tasks = tracks_tasks
    if getattr(app.amqp_cls, "func", None) is not _create_amqp:  # a pickled copy of an app already has it
        app.amqp_cls = partial(_create_amqp, app.amqp_cls)
    if (made := vars(app).get("amqp")) is not None:
        current: type = type(made)
        made.__class__ = amqp_class(current)
        vars(made).pop("send_task_message", None)
        made._producer_pool = app._pool = None


def _create_amqp(base: str | type, app: Celery) -> Any:
    return amqp_class(symbol_by_name(base))(app=app)
