"""A row-by-row publisher for testing the relay without a broker."""

from collections.abc import Callable, Sequence

from harness.relay.dispatcher import Publish, PublishResult, Unroutable
from harness.store.inbox import InboxRow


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
