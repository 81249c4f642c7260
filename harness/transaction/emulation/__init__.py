"""Emulate a handler's own commits inside the job's one transaction.

Without this, ordinary code that commits, rolls back or closes its session would silently save other data than as a
plain task. New cases need `atomic=False` instead.

Start with `observer`. `sessions` extends it for SQLAlchemy, and `atomic_blocks` for Django.
"""
