"""Connections, error classification and job transactions."""
