"""Keep the replays of one ordering key in the order in which their jobs were enqueued.

A replay returns to its position in the inbox, but there it waits only for earlier rows and blocking dead letters. So it
*overtakes* any other dead letter before it that is still `pending_review`, whose older state could then win.
"""

from collections import defaultdict, deque
from collections.abc import Sequence

from sqlalchemy import text
from sqlalchemy.orm import Session

from harness.failures.failure import Reason
from harness.schema.tables import Tables


class ReplayOrder:
    """Queries on the positions of pending dead letters."""

    def __init__(self, tables: Tables) -> None:
        self._letters = tables.dead_letters.fullname
        self._places = tables.order_places.fullname
        self._fences = tables.processed_jobs.fullname

    def find_overtaken(self, session: Session, service: str, letter_ids: Sequence[int]) -> dict[int, int]:
        """Map the dead letters that would overtake another, if all of these were replayed, to the first such one.

        A conflict is not one of its key's jobs, and the dead letter of a job that has succeeded runs nothing.
        """
        query = f"""
            WITH chosen AS MATERIALIZED (
                SELECT id, ordering_key, sequence FROM {self._letters}
                WHERE id = ANY(:ids) AND service = :service AND status = 'pending_review' AND sequence IS NOT NULL
            ), heads AS MATERIALIZED (
                SELECT head.* FROM (SELECT DISTINCT ordering_key FROM chosen) keys, LATERAL (
                    SELECT d.id, d.ordering_key, d.sequence FROM {self._letters} d
                    WHERE d.service = :service AND d.ordering_key = keys.ordering_key AND d.status = 'pending_review'
                      AND d.sequence IS NOT NULL AND d.reason <> '{Reason.conflict}'
                      AND d.id NOT IN (SELECT id FROM chosen)
                      AND (SELECT p.blocks FROM {self._places} p WHERE p.letter_id = d.id) IS NOT TRUE
                      AND (
                          SELECT f.state FROM {self._fences} f WHERE f.job_id = d.job_id AND f.consumer = d.consumer
                      ) IS DISTINCT FROM 'done'
                    ORDER BY d.sequence LIMIT 1
                ) head
            )
            SELECT chosen.id, heads.id AS earlier FROM chosen JOIN heads USING (ordering_key)
            WHERE heads.sequence < chosen.sequence"""
        rows = session.execute(text(query), {"service": service, "ids": list(letter_ids)})
        return {row.id: row.earlier for row in rows}

    def read_keys(self, session: Session, service: str, letter_ids: Sequence[int]) -> dict[int, str]:
        """Map those of these dead letters that are pending and ordered to their keys, by position."""
        query = f"""
            SELECT id, ordering_key FROM {self._letters}
            WHERE id = ANY(:ids) AND service = :service AND status = 'pending_review' AND sequence IS NOT NULL
            ORDER BY sequence, id"""
        rows = session.execute(text(query), {"service": service, "ids": list(letter_ids)})
        return {row.id: row.ordering_key for row in rows}


def sort_within_keys(letter_ids: Sequence[int], keys: dict[int, str]) -> list[int]:
    """Return the distinct IDs, with those of each key in the order of `read_keys`. All others keep their places."""
    by_key: defaultdict[str, deque[int]] = defaultdict(deque)
    for letter_id, key in keys.items():
        by_key[key].append(letter_id)
    return [by_key[keys[each]].popleft() if each in keys else each for each in dict.fromkeys(letter_ids)]
