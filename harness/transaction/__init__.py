"""A job's transaction, on whichever connection the application uses. Start with `transaction`, then `handler`.

An attempt goes through these steps:

1. `adapters` chooses the subclass of `JobTransaction` for the job's connection, from `sqlalchemy` or `django`.
2. `transaction` connects, and begins the transaction in which the attempt takes the fence.
3. `handler` calls the handler, then flushes and verifies its writes. `writes` records them in `changes`.
4. `transaction` commits. `callbacks` runs what was waiting for that, under the claims of `pending_claims`.
5. If a step fails, `explain` names the fix, and `error_kinds` says whether the database is the cause.

Those steps alone make the fence and the writes commit together. Two objects may follow them, each created on first
need. Both can fail a job, and neither can commit it:

- `emulation` lets a handler commit, roll back and close as in a plain task. Its object is the *observer*.
- `misuse` detects work that the handler does outside the transaction. Its object is the *detector*.

Both draw on `guesses`, the frozen code that inspects the application. Beside the job's transaction, `app_connections`
lends the application's idle connection to the harness, `second_connection` bounds the wait for another one, and
`notify` wakes the relays. A contract in pyproject.toml lists the modules in the order in which they may import.

Most jobs take the fence and set the tripwire in one call of the database function `start_job`, whose plans are cached.
On an enqueued job's first attempt, `start_enqueued_job` also deletes the inbox row. That is safe because the row holds
nothing that its message lacks.
"""
