"""Classify an error, and decide between a retry and a dead letter. Start with `policy`."""
