"""`make demo-billing`: the same faults meet `examples/billing` and a plain Celery task."""
