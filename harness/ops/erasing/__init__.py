"""Erase every stored copy of a job's or a tenant's data. Start with `erasure`."""
