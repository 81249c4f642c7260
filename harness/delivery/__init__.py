"""The executor, which decides the outcome of each delivery without Celery. Start with `executor`."""
