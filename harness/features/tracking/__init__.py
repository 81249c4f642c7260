"""Tracked tasks: plain Celery tasks whose final failures become dead letters."""
