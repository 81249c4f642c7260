"""Elect and supervise the processes that run beside a worker."""
