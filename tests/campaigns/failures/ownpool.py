"""A custom pool that the harness does not support."""

from celery.concurrency.solo import TaskPool as Solo


class TaskPool(Solo):
    """Celery's solo pool under another name."""
