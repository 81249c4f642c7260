"""Detect work that a handler does outside the job's transaction: on other connections, in threads and in children."""
