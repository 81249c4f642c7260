"""Unique jobs and limits on real workers."""
