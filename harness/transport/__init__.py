"""`broker="harness://"`: a kombu transport whose queues are the inbox, so that PostgreSQL is the only server."""
