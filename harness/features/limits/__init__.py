"""`limits=`: concurrency and rate limits across workers."""
