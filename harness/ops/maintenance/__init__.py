"""Pruning, erasure and the periodic tasks."""
