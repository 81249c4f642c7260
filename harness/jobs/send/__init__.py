"""Send a job in the caller's transaction, and check a send. Start with `enqueue`."""
