"""Measure how long a due job waits behind other work."""
