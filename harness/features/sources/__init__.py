"""Ingest other systems' messages as jobs."""
