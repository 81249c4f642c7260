"""Heartbeats, workers' reports, counts and the other things that are read periodically."""
