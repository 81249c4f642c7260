"""Report a worker's tasks, queues and status."""
