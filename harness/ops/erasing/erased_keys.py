"""Erase the keys of limits that were built from a subject's arguments."""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any

from sqlalchemy import Row, text
from sqlalchemy.orm import Session

from harness.brokers.messages import decode_arguments
from harness.features.limits.queries import LimitKeys
from harness.features.limits.step import LimitsStep
from harness.ops.erasing.erasure_queries import Subject
from harness.runtime import Runtime
from harness.store.audit import Action
from harness.store.inbox import load_message


class ErasedKeys:
    """Erases a subject's rows of `limit_keys`. It finds a key through a dead letter, or the job that last started."""

    def __init__(self, harness: Runtime, subject: Subject) -> None:
        self._harness = harness
        self._subject = subject
        self._keys = harness.store.get(LimitKeys)
        self._names = set[str]()

    def erase(self, session: Session, dead_letters: Iterable[Row[Any]]) -> None:
        """Delete the keys of these dead letters and of the subject's starts, unless other jobs are using them."""
        names = {name for row in dead_letters for name in self._build_names(row)}
        query = f"SELECT name FROM {self._keys.table.fullname} WHERE service = :service AND {self._subject.sql()}"
        names.update(session.scalars(text(query), self._subject.values))
        names = {name for name in names if ":" in name}  # a limit without a key holds no argument
        self._keys.delete_unused(session, self._subject.service, names)
        self._names |= names

    def _build_names(self, row: Row[Any]) -> Iterator[str]:
        spec = self._harness.jobs().get(row.task)
        if spec is not None and (step := spec.find_step(LimitsStep)) is not None:
            with suppress(Exception):  # then its worker could not build the key either
                arguments = spec.signature.validate(*decode_arguments(self._harness.app, load_message(row)))
                yield from (key.name for key in step.list_keys(arguments, row.tenant))

    def describe_remains(self, session: Session) -> Iterator[str]:
        """Describe the subject's keys that are still stored, and those that cannot be traced."""
        table = self._keys.table
        values = {"service": self._subject.service, "names": sorted(self._names)}
        keys = f"SELECT name FROM {table.fullname} WHERE service = :service"
        for name in session.scalars(text(f"{keys} AND name = ANY(:names) ORDER BY name"), values):
            yield f"The limit key {name!r}, which other jobs are using."
        overrides = f"""SELECT name, string_agg(id::text, ', ' ORDER BY id)
            FROM {self._harness.store.audit.table.fullname}, concat(details ->> 'limit', ':', details ->> 'key') name
            WHERE service = :service AND action IN ('{Action.limit_overridden}', '{Action.limit_reset}')
              AND name = ANY(:names) GROUP BY name ORDER BY name"""
        for name, ids in session.execute(text(overrides), values):
            yield f"The limit key {name!r}, in audit entries {ids} and in its override until that is reset."
        is_untraced = "job_id IS NULL"
        if session.scalar(text(f"{keys} AND strpos(name, ':') > 0 AND paid_at > now() AND {is_untraced}"), values):
            yield "Possibly keys of rate limits that were charged before the tables were upgraded, until they are idle."
