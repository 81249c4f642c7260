"""Repeat a periodic read of the inbox less often as it gets dearer.

While a snapshot is open, as during `pg_dump`, the indexes keep the entries of deleted rows, and a scan visits the table
for each of them. Without one, the first scan marks those entries as dead, so only a second dear scan is a warning.
"""

import time

from harness.schema.tables import Tables

#: The pages that a statement may read every time.
CHEAP_PAGES = 5000
#: Seconds to wait for each further page, and the longest such wait.
SECONDS_PER_PAGE = 0.001
LONGEST = 120.0


def build_pages_read(tables: Tables) -> str:
    """Return SQL for a counter of the inbox's pages that were read. Compare its values within one transaction only."""
    return f"pg_stat_get_xact_blocks_fetched(to_regclass('{tables.inbox.fullname}'))"


def get_cooldown(pages: int) -> float:
    """Return the seconds for which not to repeat a statement that has read this many pages."""
    return min(max(pages - CHEAP_PAGES, 0) * SECONDS_PER_PAGE, LONGEST)


class Cooldown:
    """Says when one process may repeat one statement."""

    def __init__(self) -> None:
        self._until = 0.0
        self._pages = 0

    @property
    def is_over(self) -> bool:
        return time.monotonic() >= self._until

    def begin(self, pages: int) -> None:
        """Note the pages that the statement has just read."""
        self._until = time.monotonic() + get_cooldown(min(pages, self._pages))
        self._pages = pages

    def end(self) -> None:
        self._until = 0.0
