"""A relay and a row-by-row publisher, for tests without a broker."""

from collections.abc import Callable, Sequence
from dataclasses import fields
from typing import Any

from harness.db.database import Database
from harness.outcomes.outcome import Events
from harness.relay.dispatcher import InboxDispatcher, LeaseTerms, Outlet, Publish, PublishResult, Unroutable
from harness.relay.loop import Relay
from harness.store.inbox import InboxRow
from harness.store.store import Store


def row_by_row(send: Callable[[InboxRow], object]) -> Publish:
    """Build a `Publish` from a function that publishes one row or raises a broker error."""

    def publish(rows: Sequence[InboxRow]) -> PublishResult:
        sent = PublishResult()
        for row in rows:
            try:
                send(row)
            except Unroutable as error:
                sent.refused[row.id] = error
            except Exception as error:
                sent.error = error
                break
            else:
                sent.confirmed.add(row.id)
        return sent

    return publish


def assemble_relay(
    database: Database, store: Store, service: str, publish: Publish, events: Events, **options: Any
) -> Relay:
    """Build a relay and its dispatcher. Each option goes to the `Outlet`, `LeaseTerms` or `Relay` that takes it."""

    def take_options(part: type) -> dict[str, Any]:
        return {field.name: options.pop(field.name) for field in fields(part) if field.name in options}

    outlet = Outlet(publish, **take_options(Outlet))
    terms = LeaseTerms(**take_options(LeaseTerms))
    return Relay(InboxDispatcher(database, store, service, outlet, events, terms), **options)
