"""Celery's own integration suite, plain and with every task a job: which tests differ, and why."""
