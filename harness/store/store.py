"""`Store`, which groups the queries for one PostgreSQL schema."""

from collections.abc import Callable
from copy import copy
from functools import lru_cache

from harness.core.digest import ArgumentForms
from harness.deprecated.names import with_old_attributes
from harness.store.alerts import Alerts
from harness.store.audit import AuditLog
from harness.store.bulk import BulkQueries
from harness.store.causes import Causes
from harness.store.claim import ClaimFunction
from harness.store.console import Requests, Tokens
from harness.store.dead_letters import DeadLetters
from harness.store.deprecated import InboxWithOldMethods
from harness.store.enqueue import Conflicts, Enqueueing
from harness.store.fence import Fence
from harness.store.heartbeats import Heartbeats
from harness.store.holders import Holders
from harness.store.key_locks import KeyLocks
from harness.store.limits import LimitKeys
from harness.store.maintenance import MaintenanceClaims
from harness.store.once import OnceFences
from harness.store.ordering import Order, Wake
from harness.store.pauses import Pauses
from harness.store.received import ReceivedMessages
from harness.store.runs import Runs
from harness.store.status import Statuses
from harness.store.tables import tables_of
from harness.store.tracked import TrackedTasks
from harness.store.tripwire import TripwireSupport
from harness.store.unique import UniqueJobs
from harness.store.waiters import Waiters
from harness.store.waiting import WaitingJobs


@with_old_attributes(letters="dead_letters")
class Store:
    """The queries for one schema.

    Always lock in this order: fence, ordering key, inbox row, outcome row, dead letter, audit log.
    """

    def __init__(self, schema: str) -> None:
        self.schema, self.forms = schema, ArgumentForms()
        self.remember: Callable[[str], float] = lambda task: 0.0
        tables = tables_of(schema)
        self.fence = Fence(tables.processed_jobs)
        generation = f"{schema}.{tables.inbox.info['generation'].name}"
        self.key_locks = KeyLocks(tables.inbox.fullname, generation)
        self.order = Order(tables.inbox, tables.dead_letters, tables.order_places, tables.processed_jobs)
        self.wake = Wake(self.order, schema)
        self.pauses = Pauses(tables.pauses, tables.inbox)
        self.inbox = InboxWithOldMethods(tables.inbox, tables.processed_jobs, self.order, self.key_locks, self.pauses)
        self.holders = Holders(tables.holders, tables.inbox)
        self.waiters = Waiters(tables.inbox, self.holders, self.wake.channel)
        self.runs = Runs(schema)
        self.once = OnceFences(tables)
        self.waiting = WaitingJobs(tables)
        self.unique = UniqueJobs(tables)
        self.limits = LimitKeys(tables)
        self.claim_function = ClaimFunction(schema)
        self.tripwire = TripwireSupport(schema)
        self.audit = AuditLog(tables.audit_log, tables.audit_messages)
        self.dead_letters = DeadLetters(tables.dead_letters, self.audit)
        self.causes = Causes(tables)
        self.alerts = Alerts(tables)
        self.heartbeats = Heartbeats(tables.presence)
        self.maintenance = MaintenanceClaims(tables.maintenance)
        self.statuses = Statuses(tables)
        self.tracked = TrackedTasks(tables)
        self.tokens = Tokens(tables.console_tokens)
        self.bulk = BulkQueries(tables)
        self.received = ReceivedMessages(tables.received, tables.inbox, tables.processed_jobs)
        self.requests = Requests(tables.console_requests)
        self.conflicts = Conflicts(
            tables.processed_jobs.fullname, tables.dead_letters.fullname, tables.audit_log.fullname
        )
        self.enqueueing = Enqueueing(tables.inbox.fullname, tables.processed_jobs.fullname, self.key_locks)

    @staticmethod
    @lru_cache
    def of(schema: str) -> "Store":
        """Return the cached store for a schema, so that its statements are built once per process."""
        return Store(schema)

    def with_forms(self, forms: ArgumentForms, remember: Callable[[str], float] = lambda task: 0.0) -> "Store":
        """Return a copy that compares arguments with `forms`, and gets each task's retention from `remember`."""
        store = copy(self)
        store.forms, store.remember = forms, remember
        store.conflicts = copy(self.conflicts)
        store.conflicts.forms = forms
        return store
