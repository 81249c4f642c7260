"""Detect work that a handler does outside the job's transaction. Start with `detector`.

`bypass` listens to SQLAlchemy and Django, and `threads` and `parent` find the job for which a thread or a child process
works. They pass what they see to the checks:

- `other_connection`, with `other_vendors` and `bookkeeping`: a write or a stale read on another connection.
- `other_sessions`: changes in a session that nobody commits.
- `routed_writes`: a write of the job's session in another database.
- `foreign_locks`: a lock that ends before the job's commit.
- `separate_commits`: an applied job that commits by itself.
- `forks`: a refusal in a child process.

The checks ask PostgreSQL through `inspector` and `probes`, and fail the job through `reporter`.
"""
