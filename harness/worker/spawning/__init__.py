"""Give the processes that billiard spawns, as on macOS, the harness that a fork would inherit.

Celery sends such a process a pickled copy of the app, which has no harness, and runs no bootstep there. Instead, the
process rebuilds the app from a `snapshot`, and then makes the calls that each bootstep has left in its `inheritance`.
If `comparison` finds that a job's transaction would differ from the worker's, the process runs no job.
"""
