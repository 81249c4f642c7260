"""Reads the servers, then makes the checks: all of them for the doctor, the cheap ones when a worker starts."""

import contextlib
import logging
import os
import traceback
from collections.abc import Collection
from dataclasses import replace
from pathlib import Path

from sqlalchemy.exc import DBAPIError

from harness.checks import (
    jobs,
    limits,
    postgresql,
    pubsub,
    queues,
    rabbitmq,
    redis,
    service,
    source_queues,
    streams,
    workers,
)
from harness.checks.facts import Facts, Options, configured
from harness.checks.finding import Check, Finding, Found, Start, Verdict
from harness.core.errors import ConfigError
from harness.core.text import masked, with_app
from harness.deprecated.names import is_accepted_by_old_name
from harness.runtime import Runtime
from harness.store import server
from harness.tracking.selection import is_track_only

log = logging.getLogger("harness")

CHAPTERS = (service, jobs, workers, limits, postgresql, queues, rabbitmq, redis, streams, pubsub, source_queues)
#: Every check by its name, in the order in which they are made.
CHECKS = {check.name: check for chapter in CHAPTERS for check in vars(chapter).values() if isinstance(check, Check)}
#: Seconds that a broker may take to accept a connection.
PATIENCE = 5.0
#: What a worker of `harness dev` does not say: it concerns a deploy, and other services on the same broker.
OF_DEPLOY = ("time-limit", "default-queue")
#: These checks do not apply to an app that only tracks tasks.
JOBS_ONLY = ("pool", "prefetch", "cancel-on-connection-loss", "always-eager", "acks-on-failure")


def at_start(harness: Runtime, options: Options | None = None) -> None:
    """Check what a worker can check cheaply before it starts: its configuration and PostgreSQL.

    Raise ConfigError when a promise is broken. Correct what can be corrected. Log the rest, one line each.
    """
    facts = Facts(harness, harness.settings, options or Options())
    _read_database(facts)
    refused = []
    track_only = is_track_only(harness)  # such a worker starts wherever plain Celery does
    is_dev = "HARNESS_DEV_FOLDER" in os.environ
    for check in CHECKS.values():
        if check.start is Start.no or (is_dev and check.name in OF_DEPLOY):
            continue
        for finding in findings_of(check, facts):
            if finding.verdict is Verdict.broken and check.start is Start.refuses and not track_only:
                refused.append(finding)
            elif finding.verdict not in (Verdict.ok, Verdict.unknown) or finding.crashed:
                log.warning("%s", finding)
    jobs.acknowledge_late(facts)
    if refused:
        raise ConfigError("\n".join(map(str, refused)))


def diagnose(harness: Runtime, management: str | None = None, accept: Collection[str] = ()) -> list[Finding]:
    """Make all checks. Return at least one finding for each that applies, the worst first.

    `management`: the URL of RabbitMQ's management API, where it is not at port 15672 of the broker's host. `accept`:
    names of checks whose findings are known and accepted.
    """
    try:
        facts = Facts(harness, harness.settings)
    except ConfigError as error:
        return [_finding(CHECKS["settings"], str(error))]  # nothing else can be looked at
    _read_database(facts, thorough=True)
    _read_broker(facts, management)
    facts.streams, facts.pubsub = streams.read(harness), pubsub.read(harness)
    facts.source_queues = source_queues.read(harness)
    found = [_accepted(finding, accept) for check in CHECKS.values() for finding in findings_of(check, facts)]
    return sorted(found, key=lambda finding: list(Verdict).index(finding.verdict))


def findings_of(check: Check, facts: Facts) -> list[Finding]:
    """Make one check. Return an `ok` where it finds nothing, and nothing at all where it does not apply."""
    if check.name in JOBS_ONLY and is_track_only(facts.harness):
        return []
    if check.part == "database" and facts.database is None:
        return [Finding(check.name, Verdict.unknown, "Not looked at: PostgreSQL cannot be used.", about=check.about)]
    if check.part in ("streams", "pubsub", "source_queues") and not getattr(facts, check.part):
        return []
    if (check.part == "redis" and facts.redis is None) or (check.part == "rabbitmq" and facts.rabbitmq is None):
        if not facts.broker_problem or facts.transport != {"redis": "redis", "rabbitmq": "amqp"}[check.part]:
            return []
        return [Finding(check.name, Verdict.unknown, "Not looked at: the broker cannot be reached.", about=check.about)]
    findings = []
    try:
        for found in check.function(facts):
            findings.append(_finding(check, found))
    except Exception as error:  # a fault of the doctor must not keep a worker from starting
        log.debug("the check %s failed", check.name, exc_info=True)
        findings.append(_crashed(check, error))
    return findings or [Finding(check.name, Verdict.ok, about=check.about)]


def _finding(check: Check, found: Found) -> Finding:
    answer, what = (check.answers[0], found) if isinstance(found, str) else found
    return Finding(check.name, answer.verdict, what, answer.means, with_app(answer.do), check.about)


def _accepted(finding: Finding, accept: Collection[str]) -> Finding:
    is_named = finding.name in accept or is_accepted_by_old_name(accept, finding.name, finding.verdict, finding.what)
    if is_named and finding.verdict in (Verdict.broken, Verdict.warning, Verdict.unknown):
        return replace(finding, verdict=Verdict.accepted, crashed=False)
    return finding


def _crashed(check: Check, error: Exception) -> Finding:
    """The check itself has failed: say the error, where it was raised, and what to do."""
    frames = traceback.extract_tb(error.__traceback__)
    place = f" ({Path(frames[-1].filename).name}:{frames[-1].lineno} in {frames[-1].name})" if frames else ""
    said = " ".join("".join(traceback.format_exception_only(error)).split())
    return Finding(
        check.name,
        Verdict.unknown,
        f"The check itself failed: {said}{place}",
        "Nobody knows whether a promise is broken here.",
        f"Look at what the check is about ({check.about}). Most often a value there is of an unexpected kind. If "
        "everything is right, it is a fault of the harness: report it with this line, or accept the check "
        f"(--accept {check.name}).",
        check.about,
        crashed=True,
    )


def _read_database(facts: Facts, *, thorough: bool = False) -> None:
    database, schema, service = facts.harness.database, facts.settings.schema_name, facts.settings.service
    try:
        facts.database = server.read_server(database, schema, service, thorough=thorough)
    except DBAPIError as error:
        facts.database_problem = _line(error.orig or error)


def _read_broker(facts: Facts, management: str | None) -> None:
    connection = None
    try:
        connection = facts.broker
        kind = str(connection.transport.driver_type)  # not facts.transport: a URL without a transport raises here
        if kind not in ("amqp", "redis"):
            return
        connection.ensure_connection(max_retries=1, interval_start=0, timeout=PATIENCE)
        if kind == "redis":
            facts.redis = redis.read(connection, facts.harness.app)
        elif "rabbit" in str(connection.connection.server_properties.get("product", "")).lower():
            facts.rabbitmq = rabbitmq.read(connection, configured(facts.harness.app), management)
    except Exception as error:  # each transport has its own
        facts.broker_problem = _line(error)
    finally:
        if connection is not None:
            with contextlib.suppress(Exception):
                connection.release()


def _line(error: BaseException) -> str:
    text = " ".join(str(error).split()) or type(error).__name__
    return masked(text)[:300]
