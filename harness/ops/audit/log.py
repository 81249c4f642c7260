"""Read, verify, seal and export the audit log and the messages that it retains."""

import json
from base64 import b64encode
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from harness.arguments.message import Message
from harness.arguments.reprs import display_view
from harness.jobs.masking import Masker
from harness.maintenance.replay import check_reason
from harness.ops.access.identity import Permission
from harness.ops.access.masking import mask_audit_entry, present_audit_entry
from harness.ops.access.scope import Collaborator
from harness.ops.audit import seals as audit_seals
from harness.ops.errors import NotFound, requiring_audit
from harness.store.inbox import loads


class AuditReader(Collaborator):
    """Query the audit log."""

    def find(self, *, limit: int = 50, before: int | None = None, **equal: Any) -> list[dict[str, Any]]:
        """Return audit entries, newest first. `equal` filters by `part_of`, or by a column such as `actor`."""
        scope = self.scope.only(Permission.audit)
        with self.scope.begin() as session:

            def fetch(last: dict[str, Any] | None, size: int) -> list[dict[str, Any]]:
                options: dict[str, Any] = equal | {"limit": size, "before": last["id"] if last else before}
                return self.store.audit.find(session, self.service, tenants=scope.tenants, **options)

            rows = scope.scan(session, fetch, scope.with_visible_letter, limit)
        return [present_audit_entry(row, scope.may(Permission.view_payload, row.get("tenant"))) for row in rows]

    def get(self, audit_id: int, *, payload: bool = True, reveal: bool = False) -> dict[str, Any]:
        """Return an audit entry with the message and failures that it retains. Reading those is audited."""
        self.scope.require_everything(Permission.audit, Permission.view_payload)
        with self.scope.begin() as session:
            rows = self.store.audit.find(session, self.service, limit=1, id=audit_id)
            if not rows:
                raise NotFound(f"The audit log of service {self.service!r} has no entry {audit_id}.")
            retained = self.store.audit.message(session, audit_id) if payload or reveal else None
            if retained is not None or reveal:
                self.scope.audit_list(session, "audit_ids", [(rows[0].get("tenant"), audit_id)], reveal=reveal)
        entry = rows[0] if reveal else mask_audit_entry(rows[0])
        entry = {name: value for name, value in entry.items() if value is not None}
        if retained is None:
            return entry
        job: dict[str, Any] = json.loads(retained.about)
        headers = loads(retained.headers)
        properties = loads(retained.properties)
        message = Message(
            retained.body, job["content_type"], job["content_encoding"], headers, properties, job["queue"]
        )
        entry["masked_arguments"] = []
        if not reveal:
            masker = Masker.for_message(self.harness, job["task"], message)
            message, job["failures"] = masker.message(message), [masker.failure(each) for each in job["failures"]]
            entry["masked_arguments"] = masker.masked_arguments
        return entry | job | {"message": display_view(message), "body": message.body}

    def record_download(self, key: str, ids: Sequence[int | str], *, reveal: bool = False) -> None:
        """Authorise and record a read of content that the caller streams: an export or an attachment."""
        self.scope.require_everything(Permission.audit, Permission.view_payload)
        with self.scope.begin() as session:
            self.scope.audit_list(session, key, ((None, each) for each in ids), reveal=reveal)

    def verify(self, heads: Iterable[str], progress: Callable[[int], None]) -> audit_seals.Findings:
        """Check the whole log against its seals. `progress` receives the number of rows read."""
        self.scope.require_everything(Permission.audit)
        return audit_seals.verify(self.scope.database, self.store, heads, progress)

    def seal(self) -> int:
        """Seal the new entries, publish the chain's head, and return their number."""
        self.scope.require_everything(Permission.audit)
        return audit_seals.Sealer()(self.harness)

    def export(self, after: int, *, messages: bool) -> Iterator[dict[str, Any]]:
        """Yield each entry after an ID with its seal. Including `messages` is audited as a reveal."""
        self.scope.require_everything(Permission.audit, Permission.view_payload)
        if messages:
            self.record_download("exported_after", [max(after, 0)], reveal=True)
        with audit_seals.reading(self.scope.database) as session:
            for entry in audit_seals.chain(session, self.store, after):
                line: dict[str, Any] = {"id": entry.id, "row": entry.row}
                if entry.row is None or entry.row["service"] != self.service:
                    line |= {"row": None, "digest": audit_seals.digest(entry.row).hex() if entry.row else ""}
                line["previous"] = entry.previous and entry.previous.hex()
                line["hash"] = entry.hash and entry.hash.hex()
                if messages and line["row"] and (kept := self.store.audit.message(session, entry.id)):
                    line["message"] = {name: b64encode(part).decode() for name, part in kept._asdict().items()}
                yield line

    @requiring_audit()
    def erase(self, audit_ids: Sequence[int], reason: str) -> None:
        """Erase the messages that these audit entries retain, all or none. Raises NothingToErase."""
        self.scope.require_everything(Permission.audit, Permission.discard)
        with self.scope.database.begin("erase") as session:
            for audit_id in dict.fromkeys(audit_ids):
                self.store.audit.erase(session, self.service, audit_id, self.actor, check_reason(reason))
