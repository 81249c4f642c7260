"""Classify everything that Celery offers, and compare `harness://` with plain Celery on Redis."""
