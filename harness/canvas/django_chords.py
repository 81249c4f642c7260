"""Make chord counting in django-celery-results safe to repeat.

Its backend decrements a counter for every outcome of a member, including a duplicate or a replay. When the counter
reaches zero it is deleted, and if a member is still running then, the body is neither sent nor failed. The patch keeps
the counter at one until every member has a result. It applies to plain members too, which may finish last.
"""

from functools import cache, wraps
from importlib import import_module
from typing import Any

from celery.canvas import maybe_signature

lazy from harness.canvas.chords import refuse_if_cancelled

_BACKEND = "django_celery_results.backends.database"


def install(backend: Any) -> None:
    """Patch the class of `backend` if it comes from django-celery-results. Idempotent."""
    if any(cls.__module__ == _BACKEND for cls in type(backend).__mro__):
        _patch(import_module(_BACKEND).DatabaseBackend)


@cache
def _patch(cls: Any) -> None:
    original = cls.on_chord_part_return

    @wraps(original)
    def on_chord_part_return(backend: Any, request: Any, *args: Any, **kwargs: Any) -> None:
        if request.group and _count(backend.app, request.group):
            request.chord = maybe_signature(request.chord, app=backend.app)
            refuse_if_cancelled(backend, request.group, request.chord)
            original(backend, request, *args, **kwargs)

    cls.on_chord_part_return = on_chord_part_return


def _count(app: Any, group: str) -> bool:
    """Count a member unless that would complete the chord. Return whether the chord is complete."""
    from django.db import router, transaction

    model = import_module("django_celery_results.models").ChordCounter
    with transaction.atomic(using=router.db_for_write(model)):
        counter = model.objects.select_for_update().filter(group_id=group).first()
        if counter is None:
            return False
        if counter.count == 1:
            return bool(counter.group_result(app=app).ready())
        counter.count -= 1
        counter.save(update_fields=["count"])
    return False
