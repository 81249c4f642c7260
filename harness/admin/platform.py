"""Operations on the whole service: alerts, access tokens, retained messages and exact counts."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from typing import Any

from sqlalchemy import select
from sqlalchemy.orm import Session

from harness.admin import steer
from harness.admin.errors import Forbidden, NotFound, requiring_audit
from harness.admin.identity import Permission
from harness.admin.masking import Masker, mask_audit_entry, mask_dead_letter, without_payload
from harness.admin.reader import Reader
from harness.admin.replay import check_reason
from harness.core.errors import TablesUnusable
from harness.core.message import Message, build_view
from harness.store.alerts import ALL
from harness.store.audit import Action
from harness.store.console import Token
from harness.store.dead_letters import DeadLetter, Filter
from harness.store.inbox import loads


class PlatformAdmin(Reader):
    """The part of `Admin` that cannot be limited to a tenant. It requires `platform` and access to every level."""

    def _require_everything(self, *permissions: Permission) -> None:
        if not self.narrowed(Permission.view, Permission.platform, *permissions).sees_everything:
            raise Forbidden(Permission.platform, "at every level")

    @contextmanager
    def _begin_with(self, tables: Any, *permissions: Permission) -> Iterator[Session]:
        """Authorise, and open a transaction on a part of the store that an older schema may lack."""
        self._require_everything(*permissions)
        with self.begin() as session:
            if not tables.exists(session):
                raise TablesUnusable("The tables are older than this release. Run: celery -A yourapp harness migrate")
            yield session

    def _audit(self, session: Session, action: Action, reason: str | None, **details: Any) -> None:
        actor = self.identity.name
        self.store.audit.write(
            session, service=self.service, actor=actor, action=action, reason=reason, details=details
        )

    # -- jobs ----------------------------------------------------------------------------------------------------------

    def list_records(self, which: Filter, *, limit: int, before: int | None = None) -> tuple[list[DeadLetter], int]:
        """Return a page of dead letters without their payloads, newest first, and the exact number of matches."""
        self._require_everything(Permission.view_payload)
        with self.begin() as session:
            found = self.store.dead_letters.find(session, self.service, which, limit=limit, before=before)
            total = self.store.dead_letters.count(session, self.service, which)
        return [without_payload(mask_dead_letter(self.harness, each)) for each in found], total

    def matching_ids(self, which: Filter) -> list[int]:
        """Return the IDs of all matching dead letters, oldest first."""
        self._require_everything(Permission.view_payload)
        with self.begin() as session:
            return self.store.dead_letters.ids(session, self.service, which)

    def task_names(self) -> set[str]:
        """Return the app's tasks, and any others that have dead letters."""
        self._require_everything()
        t = self.store.dead_letters.table.c
        with self.begin() as session:
            stored = {*session.scalars(select(t.task).where(t.service == self.service).distinct())}
        return stored | {name for name in self.harness.app.tasks if not name.startswith("celery.")}

    def update_causes(self) -> None:
        """Bring the cause counters up to date without waiting for the watch process."""
        with self._begin_with(self.store.causes) as session:
            self.store.causes.count(session, self.service)

    def received(self, source: str | None, since: timedelta, limit: int) -> Sequence[Any]:
        """Return the records of messages that sources have ingested."""
        with self._begin_with(self.store.received, Permission.view_payload) as session:
            return self.store.received.find(session, self.service, source=source, since=since, limit=limit)

    @requiring_audit()
    def resend(self, queue: str | None = None) -> list[str]:
        """Publish sent jobs again after the broker lost its messages, and return their IDs."""
        self._require_everything(Permission.steer)
        return steer.resend(self.harness, self.identity.name, queue=queue)

    # -- alerts --------------------------------------------------------------------------------------------------------

    def list_alerts(self, *, closed: bool = False, limit: int = 50) -> list[dict[str, Any]]:
        """Return open and undelivered alerts, newest first. `closed` includes resolved ones."""
        with self._begin_with(self.store.alerts, Permission.view_payload) as session:
            return self.store.alerts.find(session, self.service, closed=closed, limit=limit)

    def retry_alerts(self, ids: Sequence[int] = ()) -> int:
        """Make the undelivered notifications of these alerts, or of all, due now. Return their number."""
        with self._begin_with(self.store.alerts, Permission.replay) as session:
            return self.store.alerts.retry(session, self.service, ids)

    def mute_alerts(self, ids: Sequence[int], reason: str, seconds: float) -> None:
        """Mute these open alerts, or the whole service, for `seconds`. 0 ends the mute."""
        mute = (self.identity.name, check_reason(reason), seconds)
        with self._begin_with(self.store.alerts, Permission.replay) as session:
            subjects = {row["id"]: subject for subject, row in self.store.alerts.open(session, self.service).items()}
            if unknown := [str(each) for each in ids if each not in subjects]:
                raise NotFound(f"No open alert has the ID {', '.join(unknown)}. Nothing was done.")
            for subject in [subjects[each] for each in ids] or [ALL]:
                kind, _, cause_id = subject.partition(":")
                if kind in ("cause", "surfaced"):
                    self.store.causes.mute(session, self.service, int(cause_id), *mute)
                else:
                    self.store.alerts.mute(session, self.service, subject, *mute)
                self._audit(session, Action.muted, reason, subject=subject, seconds=seconds)

    # -- tokens: managing them requires every permission, because a token can grant any --------------------------------

    def list_tokens(self) -> list[Token]:
        """Return the valid tokens, oldest first."""
        with self._begin_with(self.store.tokens, *Permission) as session:
            return self.store.tokens.all(session, self.service)

    def create_token(
        self,
        name: str,
        permissions: Collection[str],
        tenants: Collection[str] | None,
        clearance: int = 0,
        expires: float | None = None,
    ) -> str:
        """Create a token and return its secret. `tenants=None` means all, and `expires` is in seconds."""
        grant: dict[str, Any] = {"permissions": sorted(permissions), "clearance": clearance}
        grant["tenants"] = None if tenants is None else sorted(tenants)
        with self._begin_with(self.store.tokens, *Permission) as session:
            secret = self.store.tokens.create(session, self.service, name, lasts=expires, **grant)
            self._audit(session, Action.token_created, None, token=name, **grant)
        return secret

    def revoke_tokens(self, ids: Sequence[int]) -> list[int]:
        """Revoke tokens and end their sessions. Return the IDs that existed."""
        with self._begin_with(self.store.tokens, *Permission) as session:
            revoked = [each for each in ids if self.store.tokens.revoke(session, self.service, each)]
            for each in revoked:
                self._audit(session, Action.token_revoked, None, token=each)
        return revoked

    # -- retained messages ---------------------------------------------------------------------------------------------

    def audit_entry(self, audit_id: int, *, reveal: bool = False) -> dict[str, Any]:
        """Return an audit entry with the message and failures that it retains. Reading those is audited."""
        self._require_everything(Permission.audit, Permission.view_payload)
        with self.begin() as session:
            rows = self.store.audit.find(session, self.service, limit=1, id=audit_id)
            if not rows:
                raise NotFound(f"The audit log of service {self.service!r} has no entry {audit_id}.")
            retained = self.store.audit.message(session, audit_id)
            if retained is not None or reveal:
                self._audit_list(session, "audit_ids", [(rows[0].get("tenant"), audit_id)], reveal=reveal)
        entry = rows[0] if reveal else mask_audit_entry(rows[0])
        entry = {name: value for name, value in entry.items() if value is not None}
        if retained is None:
            return entry
        job: dict[str, Any] = json.loads(retained.about)
        headers, properties = loads(retained.headers), loads(retained.properties)
        message = Message(
            retained.body, job["content_type"], job["content_encoding"], headers, properties, job["queue"]
        )
        if not reveal:
            masker = Masker.for_message(self.harness, job["task"], message)
            message, job["failures"] = masker.message(message), [masker.failure(each) for each in job["failures"]]
        return entry | job | {"message": build_view(message), "body": message.body}

    def audit_download(self, key: str, ids: Sequence[int | str], *, reveal: bool = False) -> None:
        """Authorise and record a read of content that the caller streams: an export or an attachment."""
        self._require_everything(Permission.audit, Permission.view_payload)
        with self.begin() as session:
            self._audit_list(session, key, ((None, each) for each in ids), reveal=reveal)

    @requiring_audit()
    def erase(self, audit_ids: Sequence[int], reason: str) -> None:
        """Erase the messages that these audit entries retain, all or none. Raises NothingToErase."""
        self._require_everything(Permission.audit, Permission.discard)
        with self.database.begin("erase") as session:
            for audit_id in dict.fromkeys(audit_ids):
                self.store.audit.erase(session, self.service, audit_id, self.identity.name, check_reason(reason))
