"""The ACL rules of a restricted Redis user."""

from __future__ import annotations

#: The ACL from docs/reference/processes.md, for the queue `billing`.
RIGHTS = (
    "resetkeys ~billing* ~unacked* ~_kombu.* ~*.celery.pidbox* ~celeryev.* &* "
    "-@all +@read +@write +@blocking +@connection +@transaction +@pubsub +@scripting -@dangerous +info +time"
)
