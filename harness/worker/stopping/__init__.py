"""Stop a running task, with its statements and child processes."""
