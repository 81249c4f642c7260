"""Checks of PostgreSQL's schema, privileges, clock and durability."""

from collections.abc import Iterator, Sequence
from dataclasses import replace

from sqlalchemy import AsyncAdaptedQueuePool, QueuePool

from harness.brokers.postgresql import is_postgresql
from harness.core.errors import ConfigError
from harness.core.text import with_dev_hint
from harness.db.pooling.quota import SHARED_CONNECTIONS
from harness.db.vendors import CITUS, CITUS_RISK
from harness.features.sources.webhooks import Http
from harness.jobs.activation import has_jobs
from harness.jobs.transactions import is_async
from harness.ops.checks.facts import Facts
from harness.ops.checks.finding import NOTE, AtStartup, Diagnosis, Observation, Severity, check
from harness.ops.checks.server import ServerFacts
from harness.runtime import is_job
from harness.schema import revisions
from harness.schema.revisions import SchemaStatus
from harness.transaction.sqlalchemy.idle_pool import can_reuse

OLDEST_VERSION = 140_000
#: Seconds that an open transaction may hold an ordering key before it is reported.
HELD_TOO_LONG = 10.0
#: The default size of the psycopg pool that Django uses.
DJANGO_POOL_SIZE = 4


def _describe_scope(server: ServerFacts, name: str) -> str:
    """Return a suffix that names the role or database on which a setting is made."""
    role = f" for the role {server.role!r}"
    database = f" for the database {server.name!r}"
    source = server.settings[name].source
    return {"user": role, "database": database, "database user": f"{role} in the database {server.name!r}"}.get(
        source, f" ({source})"
    )


@check(
    "`harness_sessions`, `harness_database`, or else `HARNESS_DATABASE_URL` or `harness_database_url`",
    Diagnosis(
        Severity.broken,
        means="Jobs cannot run. Workers hold their messages and then requeue them.",
        do="Check that the server is running, and verify the host, port, user and database in the URL.",
    ),
    start=AtStartup.logs,
)
def database(facts: Facts) -> Iterator[Observation]:
    if facts.database_problem:
        yield with_dev_hint(f"PostgreSQL is unavailable: {facts.database_problem}")


@check(
    "whether the server is CockroachDB, YugabyteDB or Aurora DSQL",
    Diagnosis(
        Severity.broken,
        means="It is not supported. The guarantees depend on PostgreSQL's locks, triggers and transactions.",
        do="Use PostgreSQL.",
    ),
    start=AtStartup.logs,
)
def database_product(facts: Facts) -> Iterator[Observation]:
    if facts.unsupported:
        yield facts.unsupported


@check(
    "the distributed and reference tables of Citus",
    Diagnosis(
        Severity.warning,
        means=f"They are not supported. {CITUS_RISK}",
        do="Let jobs write only to the coordinator's local tables, or make their writes idempotent.",
    ),
    part="database",
)
def citus(facts: Facts) -> Iterator[Observation]:
    if facts.server.has_distributed_tables:
        yield f"The database is {CITUS}."


@check(
    "`harness_sessions`",
    Diagnosis(
        Severity.warning,
        means="Its first result decides the database of every job in the process. If it chooses by tenant, one "
        "tenant's rows can be written to another's database.",
        do="Pass the sessions of one database, and choose the tenant's in Session.get_bind() or in the task. If the "
        "function always leads to the same database: --accept sessions-function.",
    ),
    start=AtStartup.skipped,
)
def sessions_function(facts: Facts) -> Iterator[Observation]:
    if (sessions := facts.harness.adapters.sessions) is not None and sessions.is_function:
        yield "harness_sessions is a function."


@check(
    "the revision of the tables",
    Diagnosis(
        Severity.broken,
        means="Jobs cannot run without compatible tables.",
        do="Create or upgrade them: celery -A yourapp harness migrate",
    ),
    BEHIND := Diagnosis(
        Severity.warning,
        means="Jobs run, but features that need the newer tables are unavailable.",
        do="Upgrade them: celery -A yourapp harness migrate",
    ),
    AHEAD := Diagnosis(
        Severity.warning,
        means="Tables one release ahead are supported. Larger gaps are untested.",
        do="Install the release that matches the tables.",
    ),
    part="database",
)
def schema(facts: Facts) -> Iterator[Observation]:
    where = f"The schema {facts.settings.schema_name!r} of the database"
    revision = facts.server.revision
    match revisions.get_schema_status(revision):
        case SchemaStatus.MISSING if not facts.server.missing_privileges:
            yield f"{where} has no harness tables."
        case SchemaStatus.TOO_OLD:
            yield (
                f"{where} has the tables of an older release ({revision}); "
                f"this release requires {revisions.OLDEST} or newer."
            )
        case SchemaStatus.BEHIND:
            yield BEHIND, f"The tables are at {revision}, behind this release ({revisions.newest_revision()})."
        case SchemaStatus.AHEAD:
            yield AHEAD, f"The tables are at {revision}, ahead of this older release."


@check(
    "the version of PostgreSQL",
    Diagnosis(
        Severity.broken,
        means="Every job would fail, because it needs a setting introduced in version 14.",
        do="Upgrade PostgreSQL.",
    ),
    part="database",
)
def postgresql_version(facts: Facts) -> Iterator[Observation]:
    if facts.server.version < OLDEST_VERSION:
        yield f"PostgreSQL is {facts.server.version_text}."


@check(
    "`default_transaction_read_only`, a standby's URL",
    Diagnosis(
        Severity.broken,
        means="Nothing can be committed. Workers hold their messages and then requeue them.",
        do="Use the URL of the primary (target_session_attrs=read-write), and a role that may write.",
    ),
    part="database",
)
def read_only(facts: Facts) -> Iterator[Observation]:
    server = facts.server
    if server.standby:
        yield "The server is a standby."
    elif server.setting("default_transaction_read_only") == "on":
        yield f"default_transaction_read_only is on{_describe_scope(server, 'default_transaction_read_only')}."


@check(
    "the role's table privileges",
    NO_PRIVILEGES := Diagnosis(
        Severity.broken,
        means="Outcomes or dead letters cannot be written. Workers hold the messages.",
        do="Have the tables' owner run the GRANTs from: celery -A yourapp harness migrate --grants ROLE",
    ),
    NO_ALERT_PRIVILEGES := Diagnosis(
        Severity.warning,
        means="Dead letters are written, but causes are not counted and alerts are not sent.",
        do="Have the tables' owner run this release's GRANTs: celery -A yourapp harness migrate --grants ROLE",
    ),
    FUNCTION_OWNER := Diagnosis(
        Severity.warning,
        means=(
            "The tables have a new owner, and their SECURITY DEFINER functions do not. A handler's own COMMIT is "
            "detected but not prevented. Unless the schema is up to date and workers connect as the tables' owner, "
            "dead letters cannot be written, and workers hold their messages."
        ),
        do="As a superuser or a member of both roles, run: STATEMENTS",
    ),
    NO_JOB_PRIVILEGES := Diagnosis(
        Severity.broken,
        means="Jobs run on the application's connection, whose role cannot write their fences or outcomes. They fail.",
        do="Have the tables' owner run the GRANTs from: celery -A yourapp harness migrate --grants ROLE",
    ),
    part="database",
)
def privileges(facts: Facts) -> Iterator[Observation]:
    server = facts.server
    role = facts.server.role
    if server.missing_privileges:
        yield (
            NO_PRIVILEGES.substitute("ROLE", role),
            f"The role {role!r} lacks these privileges: {', '.join(server.missing_privileges)}.",
        )
    elif server.denied_alert_tables:
        yield (
            NO_ALERT_PRIVILEGES.substitute("ROLE", role),
            f"The role {role!r} lacks privileges on: {', '.join(server.denied_alert_tables)}.",
        )
    if (jobs := facts.job_role) and jobs.problem:
        yield NOTE, f"The role of the application's own connection was not checked: {jobs.problem}"
    elif jobs and jobs.missing and jobs.name != role:
        yield (
            NO_JOB_PRIVILEGES.substitute("ROLE", jobs.name),
            f"Jobs run as the role {jobs.name!r}, which lacks these privileges: {', '.join(jobs.missing)}.",
        )
    if broken := server.broken_functions:
        statements = " ".join(f"ALTER FUNCTION {name} OWNER TO {owner};" for name, owner in broken)
        yield (
            replace(FUNCTION_OWNER, do=FUNCTION_OWNER.do.replace("STATEMENTS", statements)),
            f"The owner of these functions lacks privileges on their tables: {', '.join(name for name, _ in broken)}.",
        )


@check(
    "the encoding of the database",
    Diagnosis(
        Severity.warning,
        means="In errors and IDs, the characters that this encoding lacks are stored as escapes. Messages stay intact.",
        do="Create the database with ENCODING 'UTF8'.",
    ),
    part="database",
)
def encoding(facts: Facts) -> Iterator[Observation]:
    if (code := facts.server.setting("server_encoding")) != "UTF8":
        yield f"The encoding of the database is {code}."


@check(
    "`synchronous_commit` of the server, the database or the role",
    Diagnosis(
        Severity.broken,
        means="A PostgreSQL crash can undo a commit after its message was acknowledged, which loses the job silently.",
        do="ALTER ROLE … SET synchronous_commit = on. Other code can still turn it off per transaction.",
    ),
    FAILOVER := Diagnosis(
        Severity.warning,
        means="With local or remote_write a synchronous standby may lack acknowledged jobs after a failover.",
        do="ALTER ROLE … SET synchronous_commit = on",
    ),
    part="database",
)
def synchronous_commit(facts: Facts) -> Iterator[Observation]:
    server = facts.server
    level = server.setting("synchronous_commit")
    what = f"synchronous_commit is {level}{_describe_scope(server, 'synchronous_commit')}."
    if level == "off":
        yield what
    elif server.setting("synchronous_standby_names") and level in ("local", "remote_write"):
        yield FAILOVER, what


@check(
    "`fsync`, `full_page_writes` of the server",
    Diagnosis(
        Severity.broken,
        means="A machine crash can corrupt the database, losing fences, dead letters and jobs' writes. Use this on "
        "test servers only.",
        do="Set both to on in postgresql.conf.",
    ),
    start=AtStartup.logs,
    part="database",
)
def fsync(facts: Facts) -> Iterator[Observation]:
    if off := [name for name in ("fsync", "full_page_writes") if facts.server.setting(name) == "off"]:
        yield f"{' and '.join(off)} {'is' if len(off) == 1 else 'are'} off."


@check(
    "`UNLOGGED` tables",
    Diagnosis(
        Severity.broken,
        means="PostgreSQL truncates unlogged tables after a crash, so jobs can repeat and dead letters are lost.",
        do="ALTER TABLE … SET LOGGED",
    ),
    part="database",
)
def unlogged(facts: Facts) -> Iterator[Observation]:
    if tables := [name for name in facts.server.unlogged if name != "presence"]:
        yield f"Unlogged: {', '.join(tables)}."


@check(
    "`statement_timeout`, `transaction_timeout` of the role",
    Diagnosis(
        Severity.warning,
        means="PostgreSQL interrupts jobs that may take longer. A cancelled statement is a failed attempt. A closed "
        "connection counts as a delivery, and after harness_max_deliveries the job is dead.",
        do="Set it above the longest hard time limit, for the role of the workers: ALTER ROLE … SET …",
    ),
    part="database",
)
def session_timeouts(facts: Facts) -> Iterator[Observation]:
    # Assume an hour if no job has a limit.
    longest = max(facts.hard_limits().values(), default=3600.0)
    for name in ("statement_timeout", "transaction_timeout"):
        seconds = float(facts.server.setting(name) or 0) / 1000
        if 0 < seconds < longest:
            yield f"{name} is {seconds:g} s{_describe_scope(facts.server, name)}. Jobs may take {longest:g} s."


@check(
    "`max_connections`, limits of role and database; running workers, `worker_concurrency`, `harness_pool_size`",
    Diagnosis(
        Severity.warning,
        means="Processes that cannot connect hold their jobs and then requeue them. Work stalls, but nothing is lost.",
        do="Raise the limit, lower the concurrency, or use a pooler such as PgBouncer.",
    ),
    part="database",
)
def connections(facts: Facts) -> Iterator[Observation]:
    server = facts.server
    if server.pooled:
        yield (
            NOTE,
            "PostgreSQL is behind a pooler. Its pool_mode must be session or transaction. Role settings are those of "
            "the pooler's login.",
        )
        return
    reserved = sum(int(server.setting(n) or 0) for n in ("superuser_reserved_connections", "reserved_connections"))
    limits = [limit for limit in (server.role_limit, server.database_limit) if limit >= 0]
    available = min([int(server.setting("max_connections") or 0) - reserved, *limits])
    workers = _list_workers(facts)
    if len(workers) <= 1:
        workers = [max([(facts.pool, facts.concurrency), *workers], key=lambda each: _count_for_jobs(facts, *each))]
    needed = _count_connections(facts, workers)
    who = "One worker" if len(workers) == 1 else f"The {len(workers)} running workers"
    what = f"{who} may open {needed} connections, and PostgreSQL limits this role to {available}."
    if needed > available:
        yield what
    elif 2 * needed > available:
        yield f"{what} A rolling deploy that runs old and new workers together may need {2 * needed}."
    elif len(workers) > 1:
        yield NOTE, what


@check(
    "the size of the application's connection pool; running workers, `worker_pool`, `worker_concurrency`",
    Diagnosis(
        Severity.warning,
        means="An atomic job holds its connection while it waits for another service, so a backlog of such jobs "
        "leaves the rest of the worker idle. This does not fail check --strict.",
        do="Enlarge the pool to match the concurrency (pool_size in SQLAlchemy, max_size in Django), or set "
        "atomic=False on jobs that wait and are safe to repeat.",
    ),
    start=AtStartup.logs,
    part="database",
)
def idle_threads(facts: Facts) -> Iterator[Observation]:
    if not any(job.spec.atomic and not job.spec.external for job in facts.jobs()):
        return
    workers = {(facts.pool, facts.concurrency)}
    if facts.options.pool is None:  # a starting worker speaks only of itself
        workers.update(_list_workers(facts))
    units = {"thread": "threads", "gevent": "greenlets", "eventlet": "greenlets"}
    for pool, size in sorted(workers):
        if pool in units and (limit := _get_pool_limit(facts)) and limit < size:
            what = (
                f"Only {limit} of a worker's {size} {units[pool]} can run atomic jobs at once, because the "
                "application's pool has no more connections."
            )
            advice = "If jobs wait for other services, enlarge it, or set atomic=False if they are safe to repeat."
            # A small pool is safe, and may be deliberate, so it must not fail `check --strict`.
            yield what if facts.options.pool else (NOTE, f"{what} {advice}")


def _list_workers(facts: Facts) -> list[tuple[str, int]]:
    """Return the pool and concurrency of each running worker."""
    return [(pool or facts.pool, size) for pool, size in facts.server.workers]


def _count_connections(facts: Facts, workers: Sequence[tuple[str, int]]) -> int:
    """Return the connections of busy workers with these pools and concurrencies. See docs/howto/deploy.md."""
    settings = facts.settings
    harness = facts.harness
    for_jobs = sum(_count_for_jobs(facts, pool, concurrency) for pool, concurrency in workers)
    origins = [source.origin for source in harness.sources.values()]
    receiver = 1 + sum(origin is not None and not isinstance(origin, Http) for origin in origins) if origins else 0
    # Without a broker there is no relay, and each worker listens instead.
    relay, per_worker = (0, 1 + settings.notify) if is_postgresql(facts.conf) else (1 + settings.notify, 1)
    sidecars = ((settings.relay, relay), (settings.watch, 2), (settings.receive, receiver))
    per_elected = sum(count for where, count in sidecars if where != "off")
    needs_processes = has_jobs(harness.app) or origins or any(pool in ("gevent", "eventlet") for pool, _ in workers)
    if not needs_processes and "process" not in (settings.relay, settings.watch):
        # The threads share a connection, and the relay may listen on another.
        per_elected = min(per_elected, max(1, relay if settings.relay == "worker" else 0))
    return for_jobs + per_worker * len(workers) + per_elected * min(len(workers), settings.elected or len(workers))


def _count_for_jobs(facts: Facts, pool: str, concurrency: int) -> int:
    """Return the connections of one worker's pool."""
    settings = facts.settings
    concurrency = 1 if pool == "solo" else concurrency
    is_green = pool in ("gevent", "eventlet")
    uses_app = settings.database is not None or settings.sessions is not None
    has_progress = any(job.status for job in facts.harness.jobs().values())
    needs_second = has_progress or (uses_app and not _can_reuse_connection(facts))
    for_plain_tasks = concurrency * _has_separate_pools(facts)
    if pool == "prefork":
        return concurrency * (needs_second + (1 if uses_app else settings.pool_size)) + for_plain_tasks
    for_handlers = min(concurrency, _get_pool_limit(facts) or concurrency) if uses_app or not is_green else 0
    shares = needs_second or is_green or (uses_app and concurrency > 1)
    return for_handlers + for_plain_tasks + shares * min(concurrency, max(SHARED_CONNECTIONS, settings.pool_size))


def _has_separate_pools(facts: Facts) -> bool:
    """Return whether plain tasks may keep connections of an async engine, beside those that async jobs keep."""
    sessions = facts.harness.adapters.sessions
    try:
        pool = sessions.resolve().bind.engine.pool if sessions else None
    except ConfigError:  # it is bound later
        return False
    own = [task for name, task in facts.harness.app.tasks.items() if not name.startswith(("celery.", "harness."))]
    kinds = {is_job(task) and is_async(type(task)) for task in own}
    return isinstance(pool, AsyncAdaptedQueuePool) and kinds == {True, False}


def _get_pool_limit(facts: Facts) -> int | None:
    """Return the most connections that the application's pool opens in one process, if it has a limit."""
    adapters = facts.harness.adapters
    if adapters.django_alias is not None:
        from django.db import connections as aliases

        options = aliases[adapters.django_alias].settings_dict["OPTIONS"].get("pool")
        sizes = options if isinstance(options, dict) else {}
        return int(sizes.get("max_size") or sizes.get("min_size", DJANGO_POOL_SIZE)) if options else None
    try:
        engine = adapters.sessions.resolve().bind.engine if adapters.sessions else None
    except ConfigError:  # it is bound later
        return None
    # Each thread has a pool of its own for an asynchronous engine.
    if engine is None or engine.dialect.is_async or not isinstance(pool := engine.pool, QueuePool):
        return None
    return pool.size() + pool._max_overflow if pool.size() and pool._max_overflow >= 0 else None


def _can_reuse_connection(facts: Facts) -> bool:
    """Return whether a pool process records failures on the application's connection."""
    if (sessions := facts.harness.adapters.sessions) is None:
        return True
    try:
        return can_reuse(sessions.resolve().bind.engine, facts.harness.database)
    except ConfigError:  # it is bound in each pool process
        return False


@check(
    "the clocks of this machine and of PostgreSQL, `harness_window_margin`",
    Diagnosis(
        Severity.broken,
        means="Messages are dated by the sender's clock. With this skew, an old message can run again after its "
        "fence was pruned, or a new one can be rejected as too old.",
        do="Synchronize the clocks with NTP.",
    ),
    DRIFT := Diagnosis(
        Severity.warning,
        means="Countdowns and expiries set on this machine are off by that amount.",
        do="Synchronize the clocks with NTP.",
    ),
    part="database",
)
def clock(facts: Facts) -> Iterator[Observation]:
    skew = facts.server.skew
    off = abs(skew) - facts.server.skew_error
    what = f"This machine's clock is {abs(skew):.1f} s {'ahead of' if skew > 0 else 'behind'} the database's."
    if off > facts.settings.window_margin / 2:
        yield what
    elif off > 5.0:
        yield DRIFT, what


@check(
    "open or prepared transactions that have enqueued a job with an ordering key",
    Diagnosis(
        Severity.warning,
        means="The transaction has enqueued an earlier job with the same key, so later jobs wait until it ends. "
        "Other keys are unaffected.",
        do="End that transaction: COMMIT or ROLLBACK PREPARED, SELECT pg_terminate_backend(pid). Enqueue late in long "
        "transactions.",
    ),
    start=AtStartup.skipped,
    part="database",
)
def order_held(facts: Facts) -> Iterator[Observation]:
    if held := [key for key in facts.server.held_keys if key.waits > HELD_TOO_LONG]:
        keys = f"The ordering key {held[0].ordering_key!r} waits"
        keys = keys if len(held) == 1 else f"{len(held)} ordering keys wait"
        holders = sorted({str(transaction) for key in held for transaction in key.transactions})
        more = f"; and {len(holders) - 3} more" if len(holders) > 3 else ""
        yield f"{keys}, up to {held[0].waits:.0f} s, for an open transaction: {'; '.join(holders[:3])}{more}."


@check(
    "jobs with an ordering key that came from another PostgreSQL server",
    Diagnosis(
        Severity.broken,
        means="New jobs would overtake the waiting ones. Logical replication does not copy sequences.",
        do="Stop workers and producers, then: celery -A yourapp harness reorder --yes",
    ),
    start=AtStartup.skipped,
    part="database",
)
def order_restored(facts: Facts) -> Iterator[Observation]:
    if ahead := facts.server.positions_ahead:
        jobs = "1 job has a position" if ahead == 1 else f"{ahead} jobs have positions"
        yield f"{jobs} ahead of this server's sequence."


@check(
    "the ID sequences of the tables",
    Diagnosis(
        Severity.broken,
        means="Enqueueing and dead letters fail with duplicate keys. Logical replication does not copy sequences.",
        do="Stop workers and producers, then as the tables' owner: celery -A yourapp harness reorder --yes",
    ),
    UNREADABLE := Diagnosis(
        Severity.unknown,
        means="The sequences may be behind if the tables were moved by logical replication.",
        do="Have the tables' owner run the GRANTs from: celery -A yourapp harness migrate --grants ROLE",
    ),
    start=AtStartup.skipped,
    part="database",
)
def sequences(facts: Facts) -> Iterator[Observation]:
    server = facts.server
    if behind := [sequence.table for sequence in server.sequences if sequence.behind]:
        yield f"These tables have IDs beyond their sequence: {', '.join(behind)}."
    elif any(sequence.behind is None for sequence in server.sequences):
        yield UNREADABLE.substitute("ROLE", server.role), f"The role {server.role!r} cannot read the ID sequences."


@check(
    "`synchronous_standby_names`, if the server has standbys",
    Diagnosis(
        Severity.warning,
        means="A failover to an asynchronous standby loses the latest commits: acknowledged jobs disappear, and "
        "external calls can repeat.",
        do="ALTER SYSTEM SET synchronous_standby_names = 'ANY 1 (*)'; SELECT pg_reload_conf(); Commits then wait for a "
        "standby. If yours are never promoted: --accept asynchronous-standby.",
    ),
    start=AtStartup.skipped,
    part="database",
)
def asynchronous_standby(facts: Facts) -> Iterator[Observation]:
    if facts.server.has_standby and not facts.server.setting("synchronous_standby_names"):
        yield "All standbys of this server are asynchronous."
