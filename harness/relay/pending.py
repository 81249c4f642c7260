"""Find out which of the relay's duties have rows."""

import time
from dataclasses import dataclass, replace

from harness.db.database import Database
from harness.relay.catalog import IS_CURRENT
from harness.relay.feeds import BROADCAST_TTL
from harness.relay.orphaned_leases import ABANDONED_AFTER
from harness.schema.relay_error import IS_PARKED, IS_WAITER, PARKED_KIND
from harness.schema.tables import DUE, Tables, outbox_service
from harness.store.monitoring.survey import Question, Survey
from harness.store.senders import IS_FOLLOWED, SenderWaits

#: Seconds between the surveys of an idle relay that no job depends on, if it would otherwise poll twice in that time.
IDLE_POLL = 1.0


@dataclass(frozen=True, slots=True)
class Pending:
    """The duties that may have work. The defaults say that all of them may.

    Attributes:
        due_in: Seconds until the next row of the inbox or the outbox is due.
        pauses: A pause has ended or has a rate, or the workers' tasks have changed.
        repairs: A row waits for its turn, or another relay has abandoned a batch.
        waiters: A row waits for a lock or a limit.
        leases: A lease has expired.
        feeds: A feed has stopped, or a broadcast has expired.
        senders: A row waits for the transaction that sent it. `SenderWatch` follows those by itself.
    """

    due_in: float = 0.0
    pauses: bool = True
    repairs: bool = True
    waiters: bool = True
    leases: bool = True
    feeds: bool = True
    senders: bool = True

    @property
    def has_upkeep(self) -> bool:
        """Whether the relay has periodic work, which may make rows due sooner than `due_in`."""
        return self.pauses or self.repairs or self.waiters or self.leases or self.feeds

    @property
    def is_idle(self) -> bool:
        """Whether nothing is due, now or within `IDLE_POLL`."""
        return not (self.has_upkeep or self.senders) and self.due_in > IDLE_POLL


EVERYTHING = Pending()


class RelaySurvey:
    """Asks what is pending for one service. `poll` and `run_lease` are the settings, in seconds."""

    def __init__(self, database: Database, tables: Tables, service: str, *, poll: float, run_lease: float) -> None:
        values = {"service": service, "outbox": outbox_service(service), "run_lease": run_lease}
        self._survey = Survey(database, tables, _build_questions(tables), values)
        self._poll = poll
        self.idle_poll = max(poll, min(2 * poll, IDLE_POLL))
        self._last = EVERYTHING
        self._ask_at = 0.0
        self._catalog: list[str] | None = None
        #: Whether the workers' tasks have changed. The relay resets this when it has read them.
        self.is_catalog_stale = True

    def read(self) -> Pending:
        """Return what is pending. Raises DatabaseUnavailable.

        A relay that is back sooner than it polls is busy. It gets the last answer, and looks for due rows itself.
        """
        if (now := time.monotonic()) < self._ask_at:
            return replace(self._last, due_in=0.0)
        self._last = self._ask()
        self._ask_at = now + self._poll / 2
        return self._last

    def _ask(self) -> Pending:
        if (found := self._survey.ask()) is None:
            return EVERYTHING
        self.is_catalog_stale |= found["catalog"] != self._catalog
        self._catalog = found["catalog"]
        return Pending(
            due_in=found["due_in"] or 0.0,
            pauses=bool(found["pauses"]) or self.is_catalog_stale,
            repairs=bool(found["turns"] or found["batches"]),
            waiters=bool(found["waiters"]),
            leases=bool(found["leases"]),
            feeds=bool(found["feeds"] or found["broadcasts"]),
            senders=bool(found["senders"]),
        )


def _build_questions(tables: Tables) -> dict[str, Question]:
    inbox = tables.inbox
    workers = tables.workers.fullname

    def select_first(column: str, condition: str = "true", service: str = "service") -> str:
        # The order makes the planner use an index, whatever the statistics say.
        rows = f"{inbox.fullname} WHERE service = %({service})s AND {condition}"
        return f"(SELECT {column} FROM {rows} ORDER BY {column} LIMIT 1)"

    next_due = f"least({select_first(DUE)}, {select_first(DUE, service='outbox')})"
    first_turn = select_first("available_at", f"{IS_PARKED} AND {PARKED_KIND} = 'turn'")
    first_sender = select_first("sender_until", IS_FOLLOWED)
    catalog = f"SELECT run FROM {workers} WHERE service = %(service)s || '/tasks' AND {IS_CURRENT} ORDER BY seen_at"
    batches = (
        f"{workers} WHERE service = %(service)s || '/batches' AND seen_at < now() - interval '{ABANDONED_AFTER} s'"
    )
    # Celery's heartbeat events never stop, so let the expired ones collect.
    broadcasts = f"{tables.broadcasts.fullname} WHERE sent_at < now() - interval '{2 * BROADCAST_TTL} s'"
    return {
        "due_in": Question(inbox, f"extract(epoch FROM least({next_due}, now() + interval '1 day') - now())::float8"),
        "turns": Question(inbox, f"{first_turn} IS NOT NULL"),
        "waiters": Question(inbox, f"{select_first('relay_error', IS_WAITER)} IS NOT NULL"),
        "senders": Question(f"{SenderWaits(tables).function}()", f"{first_sender} IS NOT NULL", "EXECUTE"),
        "pauses": Question.exists(tables.pauses, "(rate IS NOT NULL OR until <= now())"),
        "leases": Question.exists(tables.holders, "expires_at < now()"),
        "feeds": Question.exists(tables.feeds, "seen_at < now() - %(run_lease)s * interval '1 s'"),
        "broadcasts": Question(tables.broadcasts, f"EXISTS (SELECT FROM {broadcasts})"),
        "batches": Question(tables.workers, f"EXISTS (SELECT FROM {batches})"),
        "catalog": Question(tables.workers, f"ARRAY({catalog})"),
    }
