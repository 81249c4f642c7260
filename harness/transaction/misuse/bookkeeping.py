"""Recognise the tables of result backends, caches and sessions. A write there replaces a key, and may be repeated."""

import re
import sys
from collections.abc import Collection

_TARGET = re.compile(
    r"\s*(?:INSERT\s+INTO|UPDATE|DELETE\s+FROM|(?:CREATE|ALTER)\s+(?:TABLE|SEQUENCE|INDEX\s+\S+\s+ON))"
    r'\s+([\w."`-]+)[^;]*',
    re.IGNORECASE,
)
_TABLES = frozenset(
    (
        *("task_id_sequence", "taskset_id_sequence", "django_session", "django_celery_results_chordcounter"),
        *("django_celery_results_taskresult", "django_celery_results_groupresult"),
    )
)


def find_target(sql: str) -> list[str]:
    """Return the table that a single, simple statement writes to, or nothing."""
    return [found[1]] if (found := _TARGET.fullmatch(sql)) else []


def is_bookkeeping(tables: Collection[str]) -> bool:
    """Return whether there are `tables`, and all belong to a result backend, a database cache or Django's sessions."""
    return bool(tables) and set(map(_get_name, tables)) <= _TABLES | _list_configured()


def _list_configured() -> set[str]:
    names = set()
    if (models := sys.modules.get("celery.backends.database.models")) is not None:
        names |= {models.Task.__table__.name, models.TaskSet.__table__.name}
    if "django.core.cache.backends.db" in sys.modules:
        caches = sys.modules["django.conf"].settings.CACHES.values()
        names |= {_get_name(str(cache.get("LOCATION"))) for cache in caches}
    return names


def _get_name(table: str) -> str:
    return table.replace('"', "").replace("`", "").rpartition(".")[2]
