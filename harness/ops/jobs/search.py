"""Search the arguments of the jobs and messages that wait in PostgreSQL.

No index holds them. The server picks the rows whose bytes could match, and their masked arguments then decide.
"""

import json
import re
import time
from typing import Any, NamedTuple

from harness.core.text import pluralize
from harness.features.history.search import ID_NAMES, TASK_NAMES, Search, Term
from harness.features.history.values import may_be_prefix
from harness.jobs.masking import Masker, get_signature, is_call
from harness.ops.access.identity import Permission
from harness.ops.access.scope import Collaborator
from harness.store.message_search import Clue, MessageSearch, PossibleMatch

#: The rows after which a search stops unless it is thorough, and the seconds after which any search does.
ROW_LIMIT = 20_000
TIME_LIMIT = 20.0
#: The most terms, and pieces of each value, by which the server picks rows. Fewer only let more rows through.
MAX_CLUES = 4


class Matches(NamedTuple):
    """The IDs of the matching inbox rows, newest first. `unseen` says what was not searched, or is empty."""

    row_ids: list[int]
    unseen: str = ""


class WaitingSearch(Collaborator):
    """Find waiting rows by the words that find a run in the history. The caller checks their data levels."""

    def find(self, words: str, limit: int, *, thorough: bool) -> Matches:
        """Return up to `limit` matches among the identity's tenants. `thorough` ignores `ROW_LIMIT`."""
        scope = self.scope.narrowed(Permission.view, Permission.view_payload)
        search = Search.parse(words)
        prefix = words if may_be_prefix(words) else None
        readings = [[_build_clue(term)] for term in search.whole]
        readings += [[*map(_build_clue, search.parts[:MAX_CLUES])]] if search.parts else []
        queries = self.store.get(MessageSearch)
        deadline = time.monotonic() + TIME_LIMIT
        found: list[int] = []
        before: int | None = 2**63 - 1
        searched = 0
        with scope.begin() as session:
            while before is not None:
                rows, before, count = queries.read(session, self.service, scope.tenants, readings, prefix, before)
                searched += count
                for row in rows:
                    is_prefixed = prefix is not None and row.job_id.startswith(prefix)
                    if is_prefixed or search.matches(self._read_arguments(row), row.job_id, row.task):
                        found.append(row.id)
                    if len(found) == limit:
                        return Matches(found)
                is_spent = time.monotonic() > deadline or (searched >= ROW_LIMIT and not thorough)
                if before is not None and is_spent:
                    newest = pluralize(searched, "newest task") if scope.sees_all_levels else "newest tasks"
                    return Matches(found, f"the arguments of all but the {newest} in PostgreSQL")
        return Matches(found)

    def _read_arguments(self, row: PossibleMatch) -> dict[str, Any] | None:
        """Return the masked arguments by name. A positional one without a parameter of its own is numbered."""
        call = Masker.for_message(self.harness, row.task, row.message).arguments
        if not is_call(call):
            return None
        parameters = get_signature(self.harness, row.task).parameters.values()
        names = dict(enumerate(each.name for each in parameters if each.kind <= each.POSITIONAL_OR_KEYWORD))
        return {names.get(index, str(index + 1)): value for index, value in enumerate(call["args"])} | {
            **call["kwargs"]
        }


def _build_clue(term: Term) -> Clue:
    pieces: list[list[bytes]] = []
    for spelling in term.spellings:
        # Every JSON encoder leaves letters and digits as they are. Other text may be escaped or not.
        if plain := re.findall("[A-Za-z0-9]+", spelling):
            pieces.append([each.encode() for each in sorted(plain, key=len)[-MAX_CLUES:]])
        else:
            pieces += [
                [json.dumps(spelling, ensure_ascii=each)[1:-1].encode(errors="ignore")] for each in (True, False)
            ]
    return Clue(pieces, [*term.texts] if term.name in (*ID_NAMES, *TASK_NAMES) else [])
