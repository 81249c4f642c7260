"""Count the retries of replayed jobs on behalf of one identity.

Such a job is in the inbox, and its dead letter stays `replayed` until its last attempt, which may take many minutes.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from sqlalchemy import text

from harness.ops.access.scope import Collaborator
from harness.ops.letters.bulk_queries import HAS_FAILED, LAST_FAILURE
from harness.ops.letters.cause_queries import Cause, Retries
from harness.ops.letters.message_samples import CAUSE_KEYS, bind_causes
from harness.ops.letters.reading import DeadLetterReader

#: Maximum number of unfinished replays that are checked for each cause or operation. The oldest run first.
MAX_CHECKED = 1000
#: Characters of the newest error that are shown.
MAX_ERROR_LENGTH = 240


class RetryReader(Collaborator):
    """Find the retries among visible dead letters. Each method leaves out the keys that have none."""

    def of_causes(self, causes: Sequence[Cause], tenant: str | None = None) -> dict[int, Retries]:
        """Return the retries of each cause, by its ID. With `tenant`, only that tenant's count."""
        if not (causes := [cause for cause in causes if cause.replaying > 0]):
            return {}
        query = f"""
            SELECT c.id, ARRAY(
                SELECT id FROM {self.store.tables.dead_letters.fullname} l
                WHERE service = :service AND status = 'replayed' AND resolved_at IS NULL
                  AND l.consumer = c.consumer AND l.reason = c.reason AND l.fingerprint = c.fingerprint
                  AND (CAST(:tenant AS text) IS NULL OR tenant = :tenant) {self.scope.tenants.sql("tenant")}
                ORDER BY id LIMIT least(replaying, {MAX_CHECKED + 1})
            ) FROM {CAUSE_KEYS}
            JOIN unnest(CAST(:causes AS bigint[]), CAST(:replaying AS bigint[])) AS n (id, replaying) USING (id)"""
        values = bind_causes(causes) | {"tenant": tenant, "replaying": [cause.replaying for cause in causes]}
        return self._count_selected(query, values | self.scope.tenants.parameters)

    def of_operations(self, act_ids: Sequence[int]) -> dict[int, Retries]:
        """Return the retries of each bulk operation, by its ID."""
        query = f"""
            SELECT act, ARRAY(
                SELECT letter_id FROM {self.store.tables.bulk_dead_letters.fullname}
                WHERE act_id = act AND result = 'replayed' ORDER BY letter_id LIMIT {MAX_CHECKED + 1}
            ) FROM unnest(CAST(:acts AS bigint[])) AS act"""
        return self._count_selected(query, {"acts": [*act_ids]}) if act_ids else {}

    def _count_selected(self, query: str, values: Mapping[str, object]) -> dict[int, Retries]:
        with self.scope.begin() as session:
            selected = {row[0]: row[1] for row in session.execute(text(query), values)}
        return self.of_letters(selected)

    def of_letters(self, letter_ids: Mapping[int, Sequence[int]]) -> dict[int, Retries]:
        """Return the retries among each list of dead letters."""
        if not (checked := [each for ids in letter_ids.values() for each in ids[:MAX_CHECKED]]):
            return {}
        tables = self.store.tables
        letters = f"""FROM {tables.dead_letters.fullname}
            WHERE id = ANY(:ids) AND service = :service {self.scope.tenants.sql("tenant")}"""
        # Not a join: if the statistics show an empty inbox, that could scan all of a consumer's rows for each job.
        failures = f"""FROM {tables.inbox.fullname}
            WHERE consumer = ANY(ARRAY(SELECT DISTINCT consumer {letters}))
              AND job_id = ANY(ARRAY(SELECT job_id {letters})) AND letter_id = ANY(:ids) AND {HAS_FAILED}"""
        values = {"service": self.service, **self.scope.tenants.parameters}
        with self.scope.begin() as session:
            by_time = text(f"SELECT letter_id {failures} ORDER BY {LAST_FAILURE} ->> 'at', letter_id")
            failed = [*session.scalars(by_time, values | {"ids": checked})]
            visible = {*failed} if self.scope.sees_all_levels else self.scope.visible_by_id(session, failed).keys()
            order = {letter_id: index for index, letter_id in enumerate(failed) if letter_id in visible}
            retrying = {key: [each for each in ids if each in order] for key, ids in letter_ids.items()}
            if not (newest := {key: max(ids, key=order.__getitem__) for key, ids in retrying.items() if ids}):
                return {}
            read = text(f"SELECT letter_id, {LAST_FAILURE} {failures}")
            errors = {row[0]: row[1] for row in session.execute(read, values | {"ids": [*newest.values()]})}
            summaries = self.scope.visible_by_id(session, errors)
        found = {}
        for key, letter_id in newest.items():
            if letter := summaries.get(letter_id):  # unless the job has just ended
                error = errors[letter_id]
                failed_again = replace(letter, error_message=error.get("message", ""))
                message = DeadLetterReader(self.scope).to_row(failed_again, payload=False).error_message
                message = message and message[:MAX_ERROR_LENGTH]
                is_capped = len(letter_ids[key]) > MAX_CHECKED
                found[key] = Retries(len(retrying[key]), is_capped, error.get("error_type", ""), message)
        return found
