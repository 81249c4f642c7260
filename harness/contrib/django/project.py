"""Find the Django project's harness."""

import sys

from celery.app.utils import find_app
from django.conf import settings

from harness.app import Harness
from harness.core.errors import ConfigError

_HINT = 'set JOB_HARNESS_APP in your Django settings to the value you pass to celery -A, such as "project.celery"'


def get_harness() -> Harness:
    """Return the harness of the `JOB_HARNESS_APP` setting, or else the only one that was created.

    Raises:
        ConfigError: There is no such harness, or there are several.
    """
    if name := getattr(settings, "JOB_HARNESS_APP", None):
        try:
            return Harness.of(find_app(name))
        except (ImportError, AttributeError) as error:
            raise ConfigError(f"JOB_HARNESS_APP = {name!r} cannot be loaded: {error}") from error
    match Harness.instances():
        case [harness]:
            return harness
        case []:
            raise ConfigError(f"No Harness was created. Import your Celery app in the project's package, or {_HINT}.")
    raise ConfigError(f"Several Celery apps have a Harness. To choose one, {_HINT}.")


def get_alias(harness: Harness) -> str:
    """Return the alias of the database that has the harness's tables."""
    return harness.settings.django_alias or "default"


def get_app_name() -> str:
    """Return the value for `celery -A`. Raises ConfigError."""
    app = get_harness().app
    if configured := getattr(settings, "JOB_HARNESS_APP", None):
        return str(configured)
    for name, module in list(sys.modules.items()):
        if not name.startswith("celery."):
            for attribute, value in list(getattr(module, "__dict__", {}).items()):
                if value is app:
                    return name if attribute == "app" else f"{name}:{attribute}"
    raise ConfigError(f"The Celery app is not a module attribute. Make it one, and {_HINT}.")
