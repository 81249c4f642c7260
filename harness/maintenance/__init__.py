"""Prune and replay on beat's schedule."""
