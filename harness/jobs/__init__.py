"""The job author's API: the task class, its options, `enqueue` and schedules."""
