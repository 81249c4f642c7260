"""The written sections of the generated pages."""

AUDIT = """## Audit entries and seals

- `dead_lettered` keeps the message and errors until
  [they expire](../howto/privacy.md#expiring-the-audit-logs-messages).
- `viewed` and `revealed` record a read of arguments. A list writes one entry per tenant, with the IDs in `details`.
- `edited` has the names of the changed arguments and the new job's ID, but no values.
- `bulk` records a bulk operation. Each of its dead letters also gets its own entry.

The seals of the [audit log](../howto/audit.md) have this format:

1. A row is a JSON object of its non-NULL columns, so adding a column changes no old seal.
2. Numbers are integers. Times are UTC strings as `to_jsonb` writes them: `2026-12-17T13:00:19.12345+00:00`. `details`
   is the string `details::text`.
3. `digest` is the SHA-256 of that object in [RFC 8785](https://www.rfc-editor.org/rfc/rfc8785) form.
4. `hash` is the SHA-256 of the previous `hash` followed by `digest`, 32 bytes each. The first seal hashes `digest`
   alone.
5. `message_sha256` is the hexadecimal SHA-256 of the concatenated SHA-256 values of `body`, `headers`, `properties` and
   `about` (UTF-8) in `audit_messages`.
"""

FUNCTIONS = """## Functions

Unlike the tables, these two functions are a stable API.

### enqueue

```sql
SELECT * FROM core.enqueue(
    service => 'shop', task => 'shop.credit_points', queue => 'celery',
    kwargs => '{"account_id": 7, "points": 50}', job_id => 'order-4713');
```

The function returns the ID and state. It also accepts `args`, `delay`, `eta`, `expires`, `priority`, `tenant`,
`ordering_key`, `correlation_id` and `consumer`.

The arguments are [validated](../howto/typing.md#validation) only when the job runs. A known ID fails with SQLSTATE
23505 if the arguments differ, and with 0A000 if SQL cannot compare them.

The role needs these privileges:

```sql
GRANT USAGE ON SCHEMA core TO shop;
GRANT SELECT, INSERT ON core.inbox TO shop;
GRANT SELECT ON core.processed_jobs TO shop;
GRANT USAGE ON SEQUENCE core.inbox_generation TO shop;
```

### queue_depth

On `harness://`, `queue_depth(service, queue)` counts the messages that are due or that a worker has taken, up to a
third argument that defaults to 10,000. Each call covers one sending service, so add up the calls for all of them. It
does not count a running task without `acks_late`, so give autoscaled workers a grace period that covers your longest
task.
"""

SCRAPES = """\
A scrape is cached for three seconds, and returns within eight even if a server is unavailable. The counts of a large
inbox are cached for 15 seconds or more. On `harness://`, queue depths come from those counts, so they lag too."""

PROBES = """## Probes

A worker's metrics port answers even while all its processes are busy. On any pool but prefork, a C extension that
holds the GIL delays the answer.

`/live` returns 200 if the event loop ran in the last minute, or the worker is reconnecting. The solo pool always passes
that test. On `harness://`, the worker must also have read its queues in that minute, unless PostgreSQL is down or
cannot write.

`/ready` returns 200 if the health checks pass, which run every 10 to 30 seconds. On `harness://`, the worker must also
have read its queues in the last 15 seconds.
"""

FIGURES = """## The console's figures

- A queue's *depth* counts the messages that no worker has reserved. Trends show its maximum, sampled every 30 seconds.
- Its *latency* is the age of the next message on Redis, and on RabbitMQ the wait of a run that started in the last
  minute. Retries and scheduled tasks are not measured.
- A run's *wait* lasts from its sending, or its due time, to its start. A tracked task's is measured only if its sender
  sets `track`.
- *Throughput* counts the finished runs of jobs and tracked tasks. Failures include swallowed errors, and runs that
  are terminated or presumed lost.
- A count is *unknown*, or ends in `+`, if the broker or a worker has not reported all of it.

| The overview says | When |
|---|---|
| Still failing | A task failed with this cause in the last ten minutes |
| Retrying | Ten or more stored jobs or messages of one task are waiting for a retry |
| Not sent | The broker does not accept a message, or due jobs have not been published for five minutes |
| Slow | A queue's latency exceeds five minutes |
| Unhealthy | A worker has stopped consuming, or has been silent for 45 seconds. It stays listed for an hour |
"""
