"""Celery's `file://` result backend, made safe for two attempts of a task that end at the same time."""

from pathlib import Path
from uuid import uuid4

from celery.backends.filesystem import FilesystemBackend
from kombu.utils.encoding import ensure_bytes


def write_results_atomically():
    """Celery overwrites a result in place, so a reader or a second writer can find half of it."""
    FilesystemBackend.set = _replace


def _replace(backend, key, value):
    result = Path(backend._filename(key).decode())
    draft = result.with_name(f".{uuid4().hex}")
    draft.write_bytes(ensure_bytes(value))
    draft.replace(result)
