"""Name the queues that a replay sends to, and tell whether a worker reads them."""

from collections.abc import Sequence
from dataclasses import dataclass, replace

from sqlalchemy import select
from sqlalchemy.orm import Session

from harness.failures.reasons import is_tracked
from harness.store.dead_letter_search import Filter
from harness.store.monitoring.activity import Activity
from harness.store.store import Store

#: The most queues that a sentence names.
_MAX_NAMED = 10


@dataclass(frozen=True, slots=True)
class ReplayQueues:
    """The queues that a replay sends to, and those of them that no worker of the service reports reading."""

    names: Sequence[str] = ()
    unread: Sequence[str] = ()
    has_tracked: bool = False

    @property
    def summary(self) -> str:
        return f"A replay goes to {_name_queues(self.names)}." if self.names else ""

    @property
    def warning(self) -> str:
        return self.build_warning("--to-queue")

    def build_warning(self, option: str) -> str:
        """Warn about the unread queues, or return an empty string. `option` is how the user names another queue."""
        if not self.unread:
            return ""
        final = " A tracked task cannot be moved after its replay." if self.has_tracked else ""
        return (
            f"No worker is known to read {_name_queues(self.unread)}. Start one, or if the route has changed, replay "
            f"with {option}.{final}"
        )


def find_queues(
    session: Session, store: Store, service: str, which: Filter, to_queue: str | None = None
) -> ReplayQueues:
    """Return the queues to which a replay would send the open dead letters that match."""
    t = store.dead_letters.table
    terms = replace(which, unresolved=True).terms(t, service)
    rows = session.execute(select(t.c.queue, t.c.consumer).where(*terms).distinct()).all()
    names = sorted({to_queue or row.queue for row in rows})
    unread = Activity(store.schema).find_unread(session, service, names) if names else []
    return ReplayQueues(names, unread, any(is_tracked(row.consumer) for row in rows))


def _name_queues(names: Sequence[str]) -> str:
    more = f" and {len(names) - _MAX_NAMED:,} more" if len(names) > _MAX_NAMED else ""
    return f"the {'queue' if len(names) == 1 else 'queues'} {', '.join(map(repr, names[:_MAX_NAMED]))}{more}"
