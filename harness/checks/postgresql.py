"""Checks of PostgreSQL: its tables, what the workers' role may do, its clock, and what is left after a crash."""

from collections.abc import Iterator

from harness.checks.facts import Facts
from harness.checks.finding import NOTE, Answer, Found, Start, Verdict, check
from harness.store import revisions
from harness.store.revisions import SchemaStatus
from harness.store.server import Server

OLDEST_VERSION = 140_000
#: Seconds that jobs may wait for a transaction before it is worth a word.
HELD_TOO_LONG = 10.0


def _of(server: Server, name: str) -> str:
    """Where a setting comes from, to be put behind its value."""
    role, database = f" for the role {server.role!r}", f" for the database {server.name!r}"
    source = server.settings[name].source
    return {"user": role, "database": database, "database user": f"{role} in the database {server.name!r}"}.get(
        source, f" ({source})"
    )


@check(
    "`harness_database_url`, `HARNESS_DATABASE_URL`",
    Answer(
        Verdict.broken,
        means="No job can have an outcome. Workers hold their messages and then give them back to the broker.",
        do="Check that the server runs, and the host, port, user and database in the URL.",
    ),
    start=Start.says,
)
def database(facts: Facts) -> Iterator[Found]:
    if facts.database_problem:
        yield f"PostgreSQL cannot be used: {facts.database_problem}"


@check(
    "the revision of the tables",
    Answer(
        Verdict.broken,
        means="Without tables that fit no job can have an outcome.",
        do="Create or upgrade them: celery -A yourapp harness migrate",
    ),
    BEHIND := Answer(
        Verdict.warning,
        means="This release also works on older tables, so that it can be rolled out first. What needs the new ones "
        "is missing.",
        do="Upgrade them, at the next deploy before the workers start: celery -A yourapp harness migrate",
    ),
    AHEAD := Answer(
        Verdict.warning,
        means="Tables that are one release ahead work, so that they can be migrated first. More was not proven.",
        do="Install the release that the tables are of.",
    ),
    part="database",
)
def schema(facts: Facts) -> Iterator[Found]:
    where, revision = f"The schema {facts.settings.schema_name!r} of the database", facts.server.revision
    match revisions.status_of(revision):
        case SchemaStatus.MISSING if not facts.server.missing_rights:
            yield f"{where} has no tables of the harness."
        case SchemaStatus.TOO_OLD:
            yield (
                f"{where} has the tables of an older release ({revision}); "
                f"this one works on {revisions.OLDEST} and newer."
            )
        case SchemaStatus.BEHIND:
            yield BEHIND, f"The tables are at {revision}, behind this release ({revisions.newest_revision()})."
        case SchemaStatus.AHEAD:
            yield AHEAD, f"The tables are at {revision}, which this older release does not know."


@check(
    "`remember=` of a job, the revision of the tables",
    Answer(
        Verdict.broken,
        means="These older tables can't hold for how long an id is remembered. Its job would fail.",
        do="Upgrade them: celery -A yourapp harness migrate",
    ),
    part="database",
)
def remember(facts: Facts) -> Iterator[Found]:
    jobs = [task.name for task in facts.jobs() if task.spec.remember]
    if jobs and not facts.server.has_remember:
        yield f"The tables are at {facts.server.revision}, and these jobs have remember=: {', '.join(jobs)}."


@check(
    "the version of PostgreSQL",
    Answer(
        Verdict.broken,
        means="Before version 14 a setting is missing that each job needs. Every job would fail.",
        do="Upgrade PostgreSQL.",
    ),
    part="database",
)
def postgresql_version(facts: Facts) -> Iterator[Found]:
    if facts.server.version < OLDEST_VERSION:
        yield f"PostgreSQL is {facts.server.version_text}."


@check(
    "`default_transaction_read_only`, a standby's URL",
    Answer(
        Verdict.broken,
        means="Nothing can be committed there. Workers hold every message and then give it back to the broker.",
        do="Use the URL of the primary (target_session_attrs=read-write), and a role that may write.",
    ),
    part="database",
)
def read_only(facts: Facts) -> Iterator[Found]:
    server = facts.server
    if server.standby:
        yield "The server is a standby."
    elif server.setting("default_transaction_read_only") == "on":
        yield f"default_transaction_read_only is on{_of(server, 'default_transaction_read_only')}."


@check(
    "what the role may do with the tables",
    POOR := Answer(
        Verdict.broken,
        means="Outcomes or dead letters cannot be written. Workers hold the messages.",
        do="Make the tables as the role of the workers, or let their owner run the GRANTs that this prints: celery -A "
        "yourapp harness migrate --grants ROLE",
    ),
    SILENT := Answer(
        Verdict.warning,
        means="Nobody counts causes or sends alerts. Dead letters are written all the same.",
        do="Let the owner of the tables run the GRANTs of the new release, too: celery -A yourapp harness migrate "
        "--grants ROLE",
    ),
    part="database",
)
def privileges(facts: Facts) -> Iterator[Found]:
    server, role = facts.server, facts.server.role
    if server.missing_rights:
        yield POOR.about("ROLE", role), f"The role {role!r} may not: {', '.join(server.missing_rights)}."
    elif server.no_right_to_alert:
        yield SILENT.about("ROLE", role), f"The role {role!r} lacks rights on: {', '.join(server.no_right_to_alert)}."


@check(
    "the encoding of the database",
    Answer(
        Verdict.warning,
        means="Errors and payloads with other characters cannot be written. Their dead letters fail again and again.",
        do="Create the database with ENCODING 'UTF8'.",
    ),
    part="database",
)
def encoding(facts: Facts) -> Iterator[Found]:
    if (code := facts.server.setting("server_encoding")) != "UTF8":
        yield f"The encoding of the database is {code}."


@check(
    "`synchronous_commit` of the server, the database or the role",
    Answer(
        Verdict.broken,
        means="A crash of PostgreSQL can undo a commit. The message is acknowledged by then, so the job is lost "
        "without a trace.",
        do="ALTER ROLE … SET synchronous_commit = on. To save time elsewhere, set it off in transactions of your own.",
    ),
    FAILOVER := Answer(
        Verdict.warning,
        means="With local or remote_write a synchronous standby may lack acknowledged jobs after a failover.",
        do="ALTER ROLE … SET synchronous_commit = on",
    ),
    part="database",
)
def synchronous_commit(facts: Facts) -> Iterator[Found]:
    server = facts.server
    level = server.setting("synchronous_commit")
    what = f"synchronous_commit is {level}{_of(server, 'synchronous_commit')}."
    if level == "off":
        yield what
    elif server.setting("synchronous_standby_names") and level in ("local", "remote_write"):
        yield FAILOVER, what


@check(
    "`fsync`, `full_page_writes` of the server",
    Answer(
        Verdict.broken,
        means="A crash of the machine can damage the database. Fences, dead letters and the effects of jobs are lost. "
        "This is good for test servers only.",
        do="Set both to on in postgresql.conf.",
    ),
    start=Start.says,
    part="database",
)
def fsync(facts: Facts) -> Iterator[Found]:
    if off := [name for name in ("fsync", "full_page_writes") if facts.server.setting(name) == "off"]:
        yield f"{' and '.join(off)} {'is' if len(off) == 1 else 'are'} off."


@check(
    "`UNLOGGED` tables",
    Answer(
        Verdict.broken,
        means="PostgreSQL empties such a table after a crash. Without fences jobs run again. Without dead letters the "
        "evidence is lost.",
        do="ALTER TABLE … SET LOGGED",
    ),
    part="database",
)
def unlogged(facts: Facts) -> Iterator[Found]:
    if tables := [name for name in facts.server.unlogged if name != "presence"]:
        yield f"Unlogged: {', '.join(tables)}."


@check(
    "`statement_timeout`, `idle_in_transaction_session_timeout`, `transaction_timeout` of the role",
    Answer(
        Verdict.warning,
        means="PostgreSQL interrupts jobs that may take longer. A cancelled statement is a failed attempt. A closed "
        "connection counts as a delivery, and after harness_max_deliveries the job is dead.",
        do="Set it above the longest hard time limit, for the role of the workers: ALTER ROLE … SET …",
    ),
    part="database",
)
def session_timeouts(facts: Facts) -> Iterator[Found]:
    # Without any limit a job may take an hour as well.
    longest = max(facts.hard_limits().values(), default=3600.0)
    for name in ("statement_timeout", "idle_in_transaction_session_timeout", "transaction_timeout"):
        seconds = float(facts.server.setting(name) or 0) / 1000
        if 0 < seconds < longest:
            yield f"{name} is {seconds:g} s{_of(facts.server, name)}. Jobs may take {longest:g} s."


@check(
    "`max_connections`, limits of role and database; `worker_concurrency`, `harness_pool_size`",
    Answer(
        Verdict.warning,
        means="Processes without a connection hold their jobs and then give them back to the broker. Nothing is lost, "
        "but nothing is done.",
        do="Raise the limit, lower the concurrency, or put a pooler in front (pgbouncer).",
    ),
    part="database",
)
def connections(facts: Facts) -> Iterator[Found]:
    server = facts.server
    if server.pooled:
        yield (
            NOTE,
            "A pooler stands in front of PostgreSQL. Its pool_mode may be session or transaction, not statement. The "
            "settings of the role are those of the pooler's own login.",
        )
        return
    reserved = sum(int(server.setting(n) or 0) for n in ("superuser_reserved_connections", "reserved_connections"))
    limits = [limit for limit in (server.role_limit, server.database_limit) if limit >= 0]
    available = min([int(server.setting("max_connections") or 0) - reserved, *limits])
    processes = facts.concurrency if facts.pool == "prefork" else 1
    # The relay has a second one to listen with. The watch process has one, and the receiver, where there are sources.
    receivers = bool(facts.harness.sources) and facts.settings.receive == "worker"
    beside = 2 * (facts.settings.relay == "worker") + receivers + (facts.settings.watch == "worker")
    needed = processes * facts.settings.pool_size + beside
    if needed > available:
        yield f"One worker may open {needed} connections, and PostgreSQL lets this role have {available}."


@check(
    "the clocks of this machine and of PostgreSQL, `harness_window_margin`",
    Answer(
        Verdict.broken,
        means="The sender's clock dates a message. If it is far off, an old message looks new and its job can run "
        "again after its fence was pruned. Or a new one looks too old to run.",
        do="Set the clocks by NTP.",
    ),
    DRIFT := Answer(
        Verdict.warning,
        means="A countdown or an expiry that is set on this machine comes that much too early or too late.",
        do="Set the clocks by NTP.",
    ),
    part="database",
)
def clock(facts: Facts) -> Iterator[Found]:
    skew = facts.server.skew
    off = abs(skew) - facts.server.skew_error
    what = f"This machine's clock is {abs(skew):.1f} s {'ahead' if skew > 0 else 'behind'} of the database's."
    if off > facts.settings.window_margin / 2:
        yield what
    elif off > 5.0:
        yield DRIFT, what


@check(
    "open transactions, also prepared ones, that have enqueued a job with an ordering key",
    Answer(
        Verdict.warning,
        means="The transaction has put an older job into the same key. Until it ends, nobody knows whether that job "
        "comes first. Other keys do not wait.",
        do="End that transaction: COMMIT or ROLLBACK PREPARED, SELECT pg_terminate_backend(pid). Enqueue late in long "
        "transactions.",
    ),
    start=Start.no,
    part="database",
)
def order_held(facts: Facts) -> Iterator[Found]:
    if held := [key for key in facts.server.held_keys if key.waits > HELD_TOO_LONG]:
        keys = f"The ordering key {held[0].ordering_key!r} waits"
        keys = keys if len(held) == 1 else f"{len(held)} ordering keys wait"
        who = sorted({str(transaction) for key in held for transaction in key.transactions})
        more = f"; and {len(who) - 3} more" if len(who) > 3 else ""
        yield f"{keys}, up to {held[0].waits:.0f} s, for an open transaction: {'; '.join(who[:3])}{more}."


@check(
    "jobs with an ordering key that came from another PostgreSQL server",
    Answer(
        Verdict.broken,
        means="The position of such a job is a number of that server, which is ahead of this one's. Newer jobs of the "
        "key overtake it. So it is with tables that were copied by logical replication.",
        do="Stop workers and producers, then: celery -A yourapp harness reorder --yes",
    ),
    start=Start.no,
    part="database",
)
def order_restored(facts: Facts) -> Iterator[Found]:
    if ahead := facts.server.positions_ahead:
        jobs = "1 job has a position" if ahead == 1 else f"{ahead} jobs have positions"
        yield f"{jobs} that this server has not given yet."


@check(
    "the ID sequences of the tables",
    Answer(
        Verdict.broken,
        means="Enqueueing and dead letters fail with duplicate keys. Logical replication does not copy sequences.",
        do="Stop workers and producers, then as the tables' owner: celery -A yourapp harness reorder --yes",
    ),
    UNREADABLE := Answer(
        Verdict.unknown,
        means="They may be behind if the tables were moved by logical replication.",
        do="Have the tables' owner run the GRANTs from: celery -A yourapp harness migrate --grants ROLE",
    ),
    start=Start.no,
    part="database",
)
def sequences(facts: Facts) -> Iterator[Found]:
    server = facts.server
    if behind := [sequence.table for sequence in server.sequences if sequence.behind]:
        yield f"These tables have IDs beyond their sequence: {', '.join(behind)}."
    elif any(sequence.behind is None for sequence in server.sequences):
        yield UNREADABLE.about("ROLE", server.role), f"The role {server.role!r} cannot read the ID sequences."


@check(
    "`synchronous_standby_names`, if the server has standbys",
    Answer(
        Verdict.warning,
        means="A failover to an asynchronous standby loses the latest commits: acknowledged jobs disappear, and "
        "external calls can repeat.",
        do="ALTER SYSTEM SET synchronous_standby_names = 'ANY 1 (*)'; SELECT pg_reload_conf(); Commits then wait for a "
        "standby. If yours are never promoted: --accept asynchronous-standby.",
    ),
    start=Start.no,
    part="database",
)
def asynchronous_standby(facts: Facts) -> Iterator[Found]:
    if facts.server.has_standby and not facts.server.setting("synchronous_standby_names"):
        yield "All standbys of this server are asynchronous."
