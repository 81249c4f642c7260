"""Read a bounded sample of the error messages of causes."""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from sqlalchemy import text
from sqlalchemy.orm import Session

from harness.db.charsets.encoding import build_cut_length
from harness.ops.letters.cause_queries import Cause
from harness.schema.tables import Tables, Tenants

#: Characters of each message that are compared.
LENGTH = 300
#: The equal ranges of IDs from which a large cause's sample is drawn.
RANGES = 20
#: The rows that are read in a range for each one that is wanted. The others may be closed, or another tenant's.
OVERSCAN = 4

#: Messages by the ID of their dead letter.
Sample = dict[int, str]


@dataclass(frozen=True, slots=True)
class Sampling:
    """At most `size` of the open dead letters of `tenants`. `is_pending` leaves out those that are being replayed."""

    tenants: Tenants
    size: int
    is_pending: bool = False


class MessageSamples:
    """The SQL that samples several causes at once."""

    def __init__(self, tables: Tables) -> None:
        self._letters = tables.dead_letters.fullname

    def read_newest(self, session: Session, causes: Sequence[Cause], sampling: Sampling) -> dict[int, Sample]:
        """Return the newest messages of each cause, by its ID."""
        rows = f"SELECT * FROM {self._letters} l WHERE {_IN_INDEX} {_match(sampling)} ORDER BY {_NEWEST_FIRST}"
        return self._read(session, causes, sampling, f"{rows} LIMIT :size")

    def read_spread(self, session: Session, causes: Sequence[Cause], sampling: Sampling) -> dict[int, Sample]:
        """Return messages from the whole history of each cause. A burst of one error would fill the newest rows."""
        first, last = (
            f"(SELECT l.id FROM {self._letters} l WHERE {_IN_INDEX} ORDER BY {order} LIMIT 1)"
            for order in ("l.fingerprint, l.id", _NEWEST_FIRST)
        )
        rows = f"""
            SELECT found.* FROM (SELECT {last} AS top, ({last} - {first}) / {RANGES} + 1 AS width OFFSET 0) ids
            CROSS JOIN generate_series(0, {RANGES - 1}) AS step CROSS JOIN LATERAL (
                SELECT * FROM (
                    SELECT * FROM {self._letters} l WHERE l.service = :service AND l.fingerprint = c.fingerprint
                    AND l.id <= top - step * width
                    AND l.id > top - (step + 1) * width ORDER BY l.id DESC LIMIT :size / {RANGES} * {OVERSCAN}
                ) l WHERE true {_match(sampling)} LIMIT :size / {RANGES}
            ) found"""
        return self._read(session, causes, sampling, rows)

    def _read(self, session: Session, causes: Sequence[Cause], sampling: Sampling, rows: str) -> dict[int, Sample]:
        samples: dict[int, Sample] = defaultdict(dict)
        if not causes:
            return samples
        query = f"""
            SELECT c.id, found.id, left(found.error_message, {build_cut_length(LENGTH)})
            FROM {CAUSE_KEYS} CROSS JOIN LATERAL ({rows}) found ORDER BY found.id DESC"""
        values = bind_causes(causes) | sampling.tenants.parameters | {"size": sampling.size}
        for cause_id, letter_id, message in session.execute(text(query), values):
            samples[cause_id][letter_id] = message[:LENGTH]
        return samples


#: The causes `c` of `bind_causes`.
CAUSE_KEYS = """unnest(
    CAST(:causes AS bigint[]), CAST(:consumers AS text[]), CAST(:reasons AS text[]), CAST(:fingerprints AS text[])
) AS c (id, consumer, reason, fingerprint)"""
# With a range instead of an equality, only the index of fingerprints gives the order. A scan by ID would read the rows
# of every newer cause.
_IN_INDEX = "l.service = :service AND l.fingerprint >= c.fingerprint AND l.fingerprint <= c.fingerprint"
_NEWEST_FIRST = "l.fingerprint DESC, l.id DESC"


def bind_causes(causes: Sequence[Cause]) -> dict[str, Any]:
    """Return the parameters of `CAUSE_KEYS`, and the service."""
    return {
        "service": causes[0].service,
        "causes": [cause.id for cause in causes],
        "consumers": [cause.consumer for cause in causes],
        "reasons": [str(cause.reason) for cause in causes],
        "fingerprints": [cause.fingerprint for cause in causes],
    }


def limit_to_tenant(tenants: Tenants, tenant: str | None) -> Tenants:
    """Return the part of `tenants` that is `tenant`, or all of them for None."""
    if tenant is None:
        return tenants
    return Tenants(frozenset([tenant] if tenants.names is None or tenant in tenants.names else []), unowned=False)


def _match(sampling: Sampling) -> str:
    state = "l.status = 'pending_review'" if sampling.is_pending else "l.resolved_at IS NULL"
    return f"AND l.consumer = c.consumer AND l.reason = c.reason AND {state} {sampling.tenants.sql('l.tenant')}"
