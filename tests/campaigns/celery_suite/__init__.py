"""Run Celery's integration suite with plain tasks and with jobs, and explain the differences."""
