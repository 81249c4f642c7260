"""Account for the callbacks and the result that follow a job's commit."""
