"""Sample incidents: several hundred dead letters across causes, tenants and ordering keys.

`fill(place)` writes the same night of incidents each time, ending now, so pages and screenshots are reproducible.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any

from celery import Celery
from sqlalchemy import text
from sqlalchemy.orm import Session

from harness import Harness, Permanent
from harness.arguments.message import Message
from harness.failures.failure import Failure, Kind, Reason
from harness.ops.letters.bulk import drive
from harness.ops.letters.cause_queries import Causes
from harness.store.fence import FenceState, Key
from harness.store.inbox import Arrival
from harness.store.monitoring.activity import Activity
from harness.store.ordering import Position
from tests.ops.console.pages.week import add_week
from tests.rigs.dead_letters import Place

SERVICE = "billing"
#: The number of the first job of each cause.
FIRST = 88000
#: Markup that must be escaped in errors, arguments and keys.
SCRIPT = "<script>document.title = 'taken'</script>"

TRACEBACK = """Traceback (most recent call last):
  File "/srv/venv/lib/python3.13/site-packages/harness/delivery/attempt.py", line 201, in call
    return handler(*args, **kwargs)
  File "/srv/billing/payments.py", line 118, in {function}
    {code}
{error}
"""


@dataclass(frozen=True)
class Cause:
    """Dead letters with one cause. `ages` holds their ages in seconds."""

    task: str
    reason: Reason
    kind: Kind
    error_type: str
    message: str
    ages: tuple[float, ...]
    arguments: Callable[[int], dict[str, Any]]
    code: str = "response = ledger.post(entry)"
    attempts: int = 5
    tenants: tuple[str, ...] = ("acme",)


def _between(first: float, last: float, count: int) -> tuple[float, ...]:
    """Spread a number of times between two ages in minutes, oldest first."""
    return tuple(60 * (first - (first - last) * number / max(count - 1, 1)) for number in range(count))


STORM = Cause(
    "billing.credit_points",
    Reason.exhausted,
    Kind.transient,
    "billing.ledger.LedgerTimeout",
    "no answer from ledger-api in 10 s",
    _between(43, 12, 90) + _between(12, 0.05, 60),
    lambda n: {"account_id": 4711 + 37 * n % 900, "points": 10 * (1 + n % 7)},
    tenants=("acme", "acme", "acme", "globex", "acme", "initech"),
)
ACCOUNTS = Cause(
    "github.book_delivery",
    Reason.permanent,
    Kind.permanent,
    "harness.core.errors.Permanent",
    "no account for octo-org/payments: open one, then replay",
    _between(163, 130, 46),
    lambda n: {"event": ("push", "pull_request", "issues")[n % 3], "repository": "octo-org/payments"},
    code='raise Permanent(f"no account for {repository}: open one, then replay")',
    attempts=1,
)
INVOICES = Cause(
    "billing.send_invoice",
    Reason.exhausted,
    Kind.transient,
    "smtplib.SMTPServerDisconnected",
    "(421, b'4.7.0 too many connections from your host, try again later')",
    _between(145, 105, 24),
    lambda n: {"invoice": f"2026-{3300 + n}", "to": f"customer-{n}@example.com"},
    code="smtp.send_message(mail)",
    tenants=("acme", "globex"),
)
CHARGES = Cause(
    "billing.charge_card",
    Reason.outcome_unknown,
    Kind.outcome_unknown,
    "harness.core.errors.OutcomeUnknown",
    "the worker was killed after the call had begun",
    _between(72, 70, 3),
    lambda n: {"order": 88017 + n, "cents": 4900},
    code="provider.charge(order, cents)",
    attempts=1,
    tenants=("globex",),
)
LEDGER = Cause(
    "billing.export_ledger",
    Reason.timed_out,
    Kind.timed_out,
    "billiard.exceptions.TimeLimitExceeded",
    "the hard time limit of 300 s was exceeded",
    (26 * 3600.0,),
    lambda n: {"month": "2026-11"},
    code="for row in rows:",
)
SENDER = Cause(
    "github.book_delivery",
    Reason.invalid_payload,
    Kind.invalid,
    "harness.core.errors.InvalidPayload",
    "payload.sender: Field required\npayload.installation.id: Input should be a valid integer, unable to parse string "
    "as an integer [type=int_parsing, input_value='none', input_type=str]",
    (31 * 3600.0, 31 * 3600.0 + 40),
    lambda n: {"payload": {"action": "opened", "installation": {"id": "none"}, "labels": ["bug", "billing"]}},
    attempts=0,
)
ATTACK = Cause(
    "billing.import_csv",
    Reason.permanent,
    Kind.permanent,
    "sqlalchemy.exc.DataError",
    f"{SCRIPT} (psycopg2.errors.InvalidTextRepresentation) invalid input syntax for type integer: "
    "\"12,50\"\nLINE 1: ...ports (account_id, amount, booked_at, note, source) VALUES ('4711', '12,50', now(), "
    "'Überweisung Müller & Söhne', 'upload')\n[SQL: INSERT INTO imports (account_id, amount, booked_at, note, source) "
    "VALUES (%(account_id)s, %(amount)s, now(), %(note)s, %(source)s)]\n(Background on this error at: "
    "https://sqlalche.me/e/21/9h9h)",
    (50 * 3600.0,),
    lambda n: {"file": f"s3://uploads/{SCRIPT}.csv", "rows": list(range(40))},
    code="session.execute(insert(imports), rows)",
)
PAYMENT = Cause(
    "billing.book_payment",
    Reason.permanent,
    Kind.permanent,
    "harness.core.errors.Permanent",
    "120.00 does not match invoice 2026-3391 (102.00)",
    (26 * 60.0,),
    lambda n: {"account_id": 4711, "amount": "120.00", "invoice": "2026-3391", "paid_at": "2026-12-17T02:57:58+01:00"},
    code='raise Permanent(f"{amount} does not match invoice {invoice.number} ({invoice.open})")',
    attempts=1,
)


def message(task: str, job_id: str, arguments: dict[str, Any], queue: str = "billing") -> Message:
    """Build a message in Celery's format."""
    body = json.dumps([[], arguments, {"callbacks": None, "errbacks": None, "chain": None, "chord": None}]).encode()
    headers = {"lang": "py", "task": task, "id": job_id, "origin": "gen712@shop-web-2", "retries": 0}
    return Message(body, "application/json", "utf-8", headers, {"priority": 0, "delivery_mode": 2}, queue)


def arrival(task: str, job_id: str, arguments: dict[str, Any], **more: Any) -> Arrival:
    sent = message(task, job_id, arguments)
    return Arrival(SERVICE, f"{SERVICE}/{task}", task, job_id, sent, **more)


class Night:
    """The sample data, with dead letter IDs by cause name."""

    def __init__(self, place: Place) -> None:
        self.place, self.store = place, place.store
        self.now = datetime.now(UTC)
        self.letters: dict[str, list[int]] = {}

    def die(self, name: str, cause: Cause, **more: Any) -> list[int]:
        """Write a cause's dead letters: the first as a worker would, and the rest as copies of it."""
        with self.place.database.begin() as session:
            first = self._write(session, name, cause, **more)
            rows = [
                {
                    "job": f"{name}-{FIRST + number}",
                    "at": (self.now - timedelta(seconds=age)).isoformat(),
                    "tenant": cause.tenants[number % len(cause.tenants)],
                    "payload": {"args": [], "kwargs": cause.arguments(number)},
                }
                for number, age in enumerate(cause.ages)
            ]
            session.execute(text(_LIKE_THE_FIRST), {"rows": json.dumps(rows), "first": first})
            ids = list(session.scalars(text(_OF_THIS_CAUSE), {"first": first}))
        self.letters[name] = ids
        return ids

    def _write(self, session: Session, name: str, cause: Cause, **more: Any) -> int:
        error = f"{cause.error_type}: {cause.message}"
        trace = TRACEBACK.format(function=cause.task.rpartition(".")[2], code=cause.code, error=error)
        failure = Failure(cause.kind, cause.error_type, cause.message, trace, f"{cause.task}:{cause.reason}")
        died = self.now - timedelta(seconds=cause.ages[0])
        failures = []
        for attempt in range(1, max(cause.attempts, 1) + 1):
            at = died - timedelta(minutes=3 * (cause.attempts - attempt))
            failures.append(
                failure.to_dict() | {"at": at.isoformat(), "attempt": attempt, "worker": f"billing-{1 + attempt % 3}"}
            )
        where = arrival(cause.task, f"{name}-{FIRST}", cause.arguments(0), tenant=cause.tenants[0], **more)
        counts = {"attempts": cause.attempts, "deliveries": 1, "payload": {}}
        return self.store.dead_letters.write(session, where, reason=cause.reason, failures=failures, **counts)

    def work(self) -> int:
        """Simulate the watch process, relay and worker completing every replay. Return the number of jobs."""
        database, store = self.place.database, self.store
        drive(database, store, SERVICE, self.place.events)
        with database.begin() as session:
            rows = list(session.execute(text("SELECT job_id, consumer FROM core.inbox WHERE letter_id IS NOT NULL")))
            for job_id, consumer in rows:
                key = Key(job_id, consumer)
                store.fence.set_state(session, key, FenceState.DONE)
                store.inbox.remove(session, key)
                store.dead_letters.resolve(session, key, "worker")
        drive(database, store, SERVICE, self.place.events)
        count(self.place)
        return len(rows)

    def hour_later(self) -> None:
        """Age all failures by an hour."""
        self.place.run("UPDATE core.cause_tenants SET died_at = died_at - interval '1 hour'")

    def wait(self, session: Session, task: str, numbers: Iterable[int], name: str, **more: Any) -> None:
        """Put jobs into the inbox."""
        known = {"delay", "attempts", "failures"}
        options = {key: value for key, value in more.items() if key in known}
        fields = {key: value for key, value in more.items() if key not in known}
        for number in numbers:
            job_id = f"{name}-{number}"
            self.store.inbox.add(
                session, arrival(task, job_id, {"account_id": 4711, "points": 50}, **fields), fresh=True, **options
            )


# Backdate the first dead letter of a cause, then copy it with new IDs, times, tenants and arguments.
_LIKE_THE_FIRST = """
WITH given AS (
    SELECT number, r->>'job' AS job, (r->>'at')::timestamptz AS at, r->>'tenant' AS tenant, r->'payload' AS payload
    FROM jsonb_array_elements(CAST(:rows AS jsonb)) WITH ORDINALITY each (r, number)
), others AS (
    INSERT INTO core.dead_letters (service, consumer, task, job_id, body, content_type, content_encoding, headers,
        properties, queue, ordering_key, sequence, tenant, priority, correlation_id, payload, reason, attempts,
        deliveries, error_type, error_message, traceback, fingerprint, failures, created_at, updated_at)
    SELECT service, consumer, task, g.job, body, content_type, content_encoding, headers,
        properties, queue, ordering_key, sequence, g.tenant, priority, correlation_id, g.payload, reason, attempts,
        deliveries, error_type, error_message, traceback, fingerprint, failures, g.at, g.at
    FROM core.dead_letters, given g WHERE id = :first AND number > 1 ORDER BY number
    RETURNING id, consumer, job_id, created_at, service
), oldest AS (
    UPDATE core.dead_letters d SET created_at = g.at, updated_at = g.at, payload = g.payload
    FROM given g WHERE d.id = :first AND number = 1
    RETURNING id, consumer, d.job_id, created_at, service
), together AS (
    SELECT * FROM others UNION ALL SELECT * FROM oldest
), fences AS (
    INSERT INTO core.processed_jobs (job_id, consumer, state) SELECT job_id, consumer, 'dead' FROM together
)
INSERT INTO core.audit_log (at, service, actor, action, letter_id, consumer, job_id)
SELECT created_at, service, 'worker', 'dead_lettered', id, consumer, job_id FROM together ORDER BY id
"""
_OF_THIS_CAUSE = """
SELECT d.id FROM core.dead_letters d JOIN core.dead_letters f ON f.id = :first
WHERE (d.task, d.fingerprint) = (f.task, f.fingerprint) ORDER BY d.id
"""


def fill(place: Place) -> Night:
    """Write all sample data."""
    night = Night(place)
    for name, cause in (("import", ATTACK), ("hook", SENDER), ("export", LEDGER)):
        night.die(name, cause)
    accounts = night.die("delivery", ACCOUNTS)
    night.die("invoice", INVOICES)
    night.die("order", CHARGES)
    [blocking] = night.die(
        "payment", PAYMENT, ordering_key="account-4711", sequence=1, correlation_id="bank-import-0217"
    )
    night.die("credit-order", STORM)
    with place.database.begin() as session:
        night.store.order.keep_position(session, blocking, Position(SERVICE, "account-4711", 1), blocks=True)
        for number in range(2, 20):
            row = arrival("billing.book_payment", f"payment-{7730 + number}", {"account_id": 4711},
                          ordering_key="account-4711", sequence=number, tenant="acme")  # fmt: skip
            night.store.inbox.add(session, row, fresh=True)
        session.execute(
            text("UPDATE core.inbox SET relay_error = 'waits for its turn', leased_until = now() + '1 hour'")
        )
        last = {"kind": "transient", "error_type": "LedgerTimeout", "message": STORM.message, "traceback": "…"}
        failed = [
            last
            | {"attempt": n, "worker": f"billing-{n % 3 + 1}", "at": (night.now - timedelta(seconds=ago)).isoformat()}
            for n, ago in enumerate((610, 540, 430, 230), 1)
        ]
        waiting = range(88200, 88212)
        night.wait(session, STORM.task, waiting, "credit-order", delay=168, attempts=4, failures=failed, tenant="acme")
        night.wait(session, "billing.send_reminder", range(30), "reminder", delay=2200, tenant="acme")
        for role, name, age in (
            ("relay", "billing-1", 1), ("relay", "billing-2", 4), ("relay", "billing-3", 9),
            ("receiver", "github-webhooks@billing-1", 2),
            ("beat", "harness.replay", 840), ("beat", "harness.prune", 840),
        ):  # fmt: skip
            session.execute(
                text("INSERT INTO core.presence VALUES ('billing', :role, :name, now() - :age * interval '1 s')"),
                {"role": role, "name": name, "age": age},
            )
        session.execute(text("UPDATE core.dead_letter_changes c SET at = d.created_at "
                             "FROM core.dead_letters d WHERE d.id = c.letter_id"))  # fmt: skip
    succeed(place, accounts[:10], "Ann", night.now - timedelta(minutes=12))
    count(place)
    report_activity(night)
    return night


def report_activity(night: Night) -> None:
    """Add three busy workers, and a week of counts in which retries rise with the storm."""
    add_week(night.place, night.now)
    with night.place.database.begin() as session:
        for number in (1, 2, 3):
            job = {"task": STORM.task, "job_id": f"credit-order-8830{number}", "tenant": "acme"}
            status = {"run": str(number), "name": f"billing-{number}", "concurrency": 4, "busy": 1}
            status |= {"running": [job | {"started": night.now.timestamp() - 3 * number}], "completed": 0, "retried": 0}
            Activity("core").report(session, SERVICE, status | {"queues": {"billing": 0.2, "celery": None}})


def succeed(place: Place, letter_ids: Iterable[int], actor: str, at: datetime) -> None:
    """Mark dead letters as successfully replayed."""
    with place.database.begin() as session:
        for letter_id in letter_ids:
            letter = place.store.dead_letters.get(session, SERVICE, letter_id)
            assert letter is not None
            place.store.dead_letters.replayed(session, [letter_id], actor)
            place.store.audit.write(
                session,
                service=SERVICE,
                actor=actor,
                action="replayed",
                letter_id=letter_id,
                consumer=letter.consumer,
                job_id=letter.job_id,
                reason="Probe, INC-812",
            )
            place.store.fence.set_state(session, letter.key, FenceState.DONE)
            place.store.dead_letters.resolve(session, letter.key, "worker")


def count(place: Place) -> None:
    """Update the cause counters, as the watch process does."""
    with place.database.begin() as session:
        place.store.get(Causes).count(session, SERVICE)


def make_app(url: str) -> Harness:
    """Create the service's app with its currently registered jobs."""
    app = Celery("billing", broker="memory://", set_as_current=False)
    harness = Harness(app, service=SERVICE, database_url=url, history=True)

    @harness.job(name="billing.book_payment", shared=False)
    def book_payment(session: Session, account_id: int, amount: str, invoice: str, paid_at: datetime) -> None:
        raise Permanent("not here")

    @harness.job(name="billing.credit_points", shared=False)
    def credit_points(session: Session, account_id: int, points: int) -> None: ...

    @harness.job(name="billing.export_ledger", shared=False)
    def export_ledger(session: Session, month: str, copies: int = 1) -> None: ...

    return harness
