"""Messages, errors, retry policy and outcomes. No I/O, and no imports of Celery or a database driver."""
