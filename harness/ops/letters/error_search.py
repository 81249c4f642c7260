"""Select dead letters by the text of their errors, without confirming a masked value."""

from dataclasses import replace

from harness.ops.access.identity import Permission
from harness.ops.access.scope import Collaborator
from harness.ops.letters.large_messages import search_messages
from harness.ops.letters.reading import DeadLetterReader
from harness.store.dead_letter_search import Filter, Summary

#: Matches that are read and masked at a time.
BATCH = 500


class ErrorSearch(Collaborator):
    """The console's search of errors, for a caller that needs every match."""

    def resolve(self, which: Filter, *, reveal: bool) -> Filter:
        """Replace a filter's `error` with the IDs that it matches.

        A match in the masked part of an error is left out. With `reveal`, it is kept and audited.
        """
        if not (words := which.error):
            return which
        self.scope.require_everything(Permission.view_payload)
        ids: list[int] = []
        masked: list[tuple[str | None, int]] = []
        before = None
        with self.scope.begin() as session:
            which = search_messages(self.scope, session, which)
            while found := self.scope.summaries(session, which, limit=BATCH, before=before):
                for letter in found:
                    if is_masked := self._is_masked(words, letter):
                        masked.append((letter.tenant, letter.id))
                    if reveal or not is_masked:
                        ids.append(letter.id)
                before = found[-1].id
            if reveal:
                self.scope.audit_list(session, "dead_letter_ids", masked, reveal=True)
        return replace(which, error=None, ids=tuple(ids) or (0,))  # no row has the ID 0

    def _is_masked(self, words: str, letter: Summary) -> bool:
        shown = DeadLetterReader(self.scope).to_row(letter, payload=False).error_message
        return shown != letter.error_message and words.lower() not in f"{letter.error_type}: {shown}".lower()
