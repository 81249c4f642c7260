"""Bound each wait for the server, and end the statements and transactions that nobody waits for."""
