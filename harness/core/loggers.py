"""Keep the harness's loggers enabled, whenever the application configures logging."""

import logging
import sys
from functools import cache

NAMES = ("harness", "harness.alerts", "harness.audit", "harness.events")


@cache
def keep_enabled() -> None:
    """Exempt the loggers from `disable_existing_loggers`. Their levels, handlers and filters remain configurable.

    A Django project imports its Celery app, and with it these loggers, before `django.setup()` applies `LOGGING`.
    """
    for logger in map(logging.getLogger, NAMES):
        logger.__class__ = _build_class(type(logger))


def _build_class(base: type[logging.Logger]) -> type[logging.Logger]:
    def __setattr__(self: logging.Logger, name: str, value: object) -> None:
        if not (name == "disabled" and value and sys._getframe(1).f_globals.get("__name__") == "logging.config"):
            base.__setattr__(self, name, value)

    return type(base.__name__, (base,), {"__setattr__": __setattr__})
