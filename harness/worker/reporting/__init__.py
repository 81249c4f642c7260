"""What a worker reports about its tasks, its queues and itself."""
