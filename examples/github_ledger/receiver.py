"""The ledger, fed by a queue to which a gateway publishes GitHub's requests unchanged.

    celery -A examples.github_ledger.receiver worker

The worker's receiver ingests them, deduplicating by GitHub's delivery ID.
"""

from examples.github_ledger.app import app, book_activity, harness
from harness import Fields

__all__ = ["app", "deliveries", "harness"]

#: The gateway copies GitHub's request headers into the message headers.
deliveries = harness.source(
    "github",
    job=book_activity,
    queue="github_deliveries",
    read=Fields(
        id="headers.X-GitHub-Delivery",
        arguments={"event": "headers.X-GitHub-Event", "payload": "body"},
        ordering_key="body.repository.full_name",
        without_id="refuse",
    ),
)
