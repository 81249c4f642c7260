"""Replay, edit and discard dead letters on behalf of one identity."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from sqlalchemy.exc import DBAPIError

from harness.core.lists import read_ids
from harness.db.errors import DatabaseUnavailable
from harness.maintenance.replay import Progress, Result, discard, discard_many, replay, replay_many
from harness.ops.access.identity import Permission
from harness.ops.access.scope import Collaborator, Then, noop
from harness.ops.errors import requiring_audit
from harness.ops.letters.bulk import check_size
from harness.ops.letters.bulk_queries import BulkQueries, BulkRequest
from harness.ops.letters.edit import edit, validate_edit
from harness.store.dead_letters import Destination


class DeadLetterReview(Collaborator):
    """Decide on dead letters. `seen` is a dead letter's replay count when the caller decided."""

    @requiring_audit()
    def replay(
        self,
        letter_id: int,
        reason: str | None = None,
        *,
        seen: int | None = None,
        to: Destination | None = None,
        then: Then = noop,
        rerun_finished: bool = False,
        no_effect: bool = False,
        out_of_order: bool = False,
    ) -> Result:
        """Run a dead job again with its original message. Another task or queue in `to` also requires `edit`."""
        self._authorize([letter_id], *_replay_permissions(to))
        return replay(
            self.scope.database,
            self.store,
            self.service,
            letter_id,
            self.actor,
            self.harness.events,
            reason,
            seen=seen,
            to=to,
            then=then,
            rerun_finished=rerun_finished,
            no_effect=no_effect,
            out_of_order=out_of_order,
        )

    @requiring_audit()
    def discard(self, letter_id: int, reason: str, *, seen: int | None = None, then: Then = noop) -> Result:
        """Close a dead letter permanently."""
        self._authorize([letter_id], Permission.discard)
        return discard(
            self.scope.database,
            self.store,
            self.service,
            letter_id,
            self.actor,
            self.harness.events,
            reason,
            seen=seen,
            then=then,
        )

    @requiring_audit()
    def edit(
        self,
        letter_id: int,
        arguments: Mapping[str, Any],
        reason: str,
        *,
        literal: Sequence[str] = (),
        out_of_order: bool = False,
        seen: int | None = None,
        then: Then = noop,
    ) -> str:
        """Send a dead job as a new job with these arguments, and return its ID."""
        self._authorize([letter_id], Permission.view_payload, Permission.edit)
        return edit(
            self.harness,
            letter_id,
            arguments,
            self.actor,
            reason,
            literal=literal,
            out_of_order=out_of_order,
            seen=seen,
            then=then,
        )

    def validate_edit(self, letter_id: int, arguments: Mapping[str, Any], literal: Sequence[str] = ()) -> None:
        """Raise InvalidPayload if the handler would reject these arguments. Changes nothing."""
        with self.scope.begin() as session:
            _, letter = self.scope.load(session, letter_id, Permission.view_payload, Permission.edit)
        validate_edit(self.harness, letter, arguments, literal)

    @requiring_audit()
    def replay_many(
        self,
        ids: Sequence[int],
        reason: str | None = None,
        *,
        seen: Mapping[int, int | None] = {},
        progress: Progress | None = None,
        to: Destination | None = None,
        rerun_finished: bool = False,
        no_effect: bool = False,
        out_of_order: bool = False,
        in_batches: bool = False,
        dry_run: bool = False,
    ) -> dict[str, int]:
        """Replay dead letters now, and count the results. Several are listed as a bulk replay.

        Each has its own transaction, unless `in_batches` lets a hundred share one. A `dry_run` changes nothing.
        """
        ids = read_ids(ids, "ids")
        check_size(len(ids))
        self._authorize(ids, *_replay_permissions(to))
        results: dict[int, str] = {}

        def note(letter_id: int, result: Result | Exception) -> None:
            results[letter_id] = "refused" if isinstance(result, Exception) else str(result)
            if progress is not None:
                progress(letter_id, result)

        database = self.scope.database
        events = self.harness.events
        try:
            where = (database, self.store, self.service, ids, self.actor, events)
            return replay_many(
                *where,
                note,
                reason,
                seen=seen,
                to=to,
                rerun_finished=rerun_finished,
                no_effect=no_effect,
                out_of_order=out_of_order,
                in_batches=in_batches,
                dry_run=dry_run,
            )
        finally:
            if len(results) > 1 and Result.replayed in results.values() and not dry_run:
                # The replays are committed and audited. Losing this summary of them is no reason to fail.
                with suppress(DatabaseUnavailable, DBAPIError), database.begin("record_bulk") as session:
                    self.store.get(BulkQueries).record(
                        session, self.service, self.actor, BulkRequest("replay", reason), results
                    )

    @requiring_audit()
    def discard_many(
        self,
        ids: Sequence[int],
        reason: str,
        *,
        seen: Mapping[int, int | None] = {},
        progress: Progress | None = None,
        in_batches: bool = False,
        dry_run: bool = False,
    ) -> dict[str, int]:
        """Discard dead letters now, and count the results. The options are those of `replay_many`."""
        ids = read_ids(ids, "ids")
        check_size(len(ids))
        self._authorize(ids, Permission.discard)
        where = (self.scope.database, self.store, self.service, ids, self.actor, self.harness.events)
        return discard_many(*where, reason, progress, seen=seen, in_batches=in_batches, dry_run=dry_run)

    def _authorize(self, ids: Sequence[int], *permissions: Permission) -> None:
        self.scope.require(Permission.view)
        if not self.scope.narrowed(*permissions).sees_everything:
            with self.scope.begin() as session:
                for letter_id in ids:
                    self.scope.load(session, letter_id, *permissions)


def _replay_permissions(to: Destination | None) -> tuple[Permission, ...]:
    is_redirected = to is not None and replace(to, current_limits=False) != Destination()
    return (Permission.replay, Permission.edit) if is_redirected else (Permission.replay,)
