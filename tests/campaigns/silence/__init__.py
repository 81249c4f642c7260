"""Silence the network between a worker and PostgreSQL at each named transaction."""
