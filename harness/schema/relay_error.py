"""The values of `inbox.relay_error`, which says why a row was not published, and the SQL that tests for them.

NULL means that nothing holds the row back. Any text that is not listed here is an error from publishing the row.

Indexes, SQL functions and the workers of earlier releases contain these values, so none can change. A new state needs
a column of its own: earlier releases would report a new value as a broker's error.
"""

#: An earlier job has the row's ordering key. `Wake` makes the row due when that job has ended.
WAITS_ITS_TURN = "waits for its turn"
#: The row is the next of its ordering key, but an open transaction may still commit an earlier one.
HELD_BY_TRANSACTION = "held by a transaction that is still open"
#: A pause holds the row.
PAUSED = "paused"
#: The row's pause has ended, and the relay may publish the row.
RELEASED = "goes on after a pause"
#: Precedes the name of the lock, limit or unique key for which the row waits.
WAITS_FOR = "waits for: "

#: Matches published rows. A row with a `relay_error` was not published, only postponed until `leased_until`.
IN_FLIGHT = "leased_until IS NOT NULL AND relay_error IS NULL"
IS_BEHIND = f"relay_error = '{WAITS_ITS_TURN}'"
IS_HELD_BY_TRANSACTION = f"relay_error = '{HELD_BY_TRANSACTION}'"
IS_OUT_OF_TURN = f"relay_error IN ('{WAITS_ITS_TURN}', '{HELD_BY_TRANSACTION}')"
IS_PAUSED = f"relay_error = '{PAUSED}'"
IS_RELEASED = f"relay_error = '{RELEASED}'"
IS_NOT_RELEASED = f"relay_error IS DISTINCT FROM '{RELEASED}'"
#: Matches the rows that any value holds back, including an error.
IS_SET_ASIDE = f"relay_error <> '{RELEASED}'"
IS_WAITER = f"starts_with(relay_error, '{WAITS_FOR}')"
#: The name for which a waiter waits.
AWAITED_NAME = f"substr(relay_error, {len(WAITS_FOR) + 1})"
#: Matches the rows that were set aside or scheduled. A job that is due when it is enqueued is never one of them.
IS_PARKED = "(relay_error IS NOT NULL OR (leased_until IS NULL AND available_at - created_at > interval '1 s'))"
#: The `harness.outcomes.state.Wait` of a parked row. This expression is indexed, so changing it needs a migration.
PARKED_KIND = f"""(CASE
    WHEN {IS_OUT_OF_TURN} THEN 'turn'
    WHEN {IS_PAUSED} THEN 'pause'
    WHEN {IS_WAITER} THEN 'lease'
    WHEN {IS_SET_ASIDE} THEN 'broker'
    WHEN failures -> -1 ->> 'kind' = 'not_ready' THEN 'ready'
    WHEN attempts > 0 OR failures <> '[]' THEN 'attempt'
    ELSE 'time' END)"""

#: The time at which a parked row is checked again if nothing wakes it: in an hour, ±25%.
RECHECK_AT = "now() + (0.75 + random() / 2) * interval '1 hour'"
#: The changes that wake a parked row. A busy relay finds it sooner than if it kept an earlier due time.
WAKE = "available_at = greatest(available_at, now()), leased_until = NULL, relay_error = NULL"
#: The changes for a row that was leased but never reached a worker. Only its first dispatch counted as a delivery.
UNDO_DISPATCH = "dispatches = dispatches - 1, deliveries = greatest(deliveries - (dispatches = 1)::int, 0)"


def is_waiting_for(name: str) -> str:
    """Return the condition that a row waits for `name`, an SQL expression. Add `IS_WAITER` to use the index."""
    return f"relay_error = '{WAITS_FOR}' || {name}"
