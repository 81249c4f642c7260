"""Reuse the broker connection object that Sentry's Celery integration requests for every task.

Sentry only reads the transport's name from it and never connects. Building it from the configuration costs more than
an INSERT, and Sentry has no option to skip that.
"""

import sys
from functools import cache, wraps
from typing import Any

from celery import Celery

_INTEGRATION = "sentry_sdk.integrations.celery"


def reuse_connection_for_sentry(app: Celery) -> None:
    """Wrap `app.connection`. Every caller other than Sentry still gets a new connection."""
    create = app.connection
    if _INTEGRATION not in sys.modules or "connection" in vars(app):
        return

    @cache
    def get_shared() -> Any:
        shared = create()
        shared.release = lambda: None  # releasing would discard the transport, which another thread may be reading
        return shared

    @wraps(create)
    def connection(*args: Any, **kwargs: Any) -> Any:
        is_sentry = sys._getframe(1).f_globals.get("__name__") == _INTEGRATION
        return get_shared() if is_sentry and not (args or kwargs) else create(*args, **kwargs)

    app.connection = connection
