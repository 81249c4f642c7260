"""The harness inside a Celery worker: the parent, the pool processes and the sidecars."""
