"""The console's tokens, sessions and idempotent responses.

Secrets are stored as hashes. A session ends when it expires, or with the token that opened it.
"""

import secrets
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import datetime
from hashlib import sha256
from typing import Any

from sqlalchemy import delete, func, or_, select, text
from sqlalchemy.dialects.postgresql import insert
from sqlalchemy.orm import Session

from harness.db.dbapi.direct import DirectSql
from harness.ops.access.scope import Collaborator
from harness.schema.tables import Tables
from harness.store.inbox import seconds

#: `session_of` of a session that was opened without a token. IDs start at 1.
NO_TOKEN = 0
#: Seconds to retain a response.
KEPT = 86_400.0
_IS_VALID = "(expires_at IS NULL OR expires_at > now())"


@dataclass(frozen=True, slots=True)
class Token:
    """A stored token or session. `session_of` is None for a token."""

    id: int
    name: str
    permissions: list[str]
    tenants: list[str] | None
    clearance: int
    session_of: int | None
    created_at: datetime
    expires_at: datetime | None


class Tokens:
    """The SQL of `console_tokens`."""

    def __init__(self, tables: Tables) -> None:
        self.table = table = tables.console_tokens
        self._find = f"""
            SELECT {", ".join(Token.__dataclass_fields__)} FROM {table.fullname} found
            WHERE service = %(service)s AND hash = %(hash)s AND (session_of IS NOT NULL) = %(is_session)s
                AND {_IS_VALID} AND (
                    coalesce(session_of, {NO_TOKEN}) = {NO_TOKEN}
                    OR EXISTS (SELECT FROM {table.fullname} token WHERE token.id = found.session_of AND {_IS_VALID})
                )"""

    def create(
        self,
        session: Session,
        service: str,
        name: str,
        *,
        permissions: Iterable[str],
        tenants: Iterable[str] | None,
        clearance: int,
        lasts: float | None = None,
        session_of: int | None = None,
    ) -> str:
        """Create a token valid for `lasts` seconds, or indefinitely. Return its secret, which is not stored."""
        secret = secrets.token_urlsafe(32)
        session.execute(
            insert(self.table).values(
                service=service,
                hash=_hash(secret),
                name=name,
                permissions=sorted(permissions),
                tenants=None if tenants is None else sorted(tenants),
                clearance=clearance,
                session_of=session_of,
                expires_at=None if lasts is None else func.now() + seconds(lasts),
            )
        )
        return secret

    def find(self, sql: DirectSql, service: str, secret: str, *, is_session: bool) -> Token | None:
        """Return the token or session with this secret, or None if it or its token is unknown or has ended."""
        row = sql.first_row(self._find, {"service": service, "hash": _hash(secret), "is_session": is_session})
        return None if row is None else Token(*row)

    def all(self, session: Session, service: str) -> list[Token]:
        """Return the valid tokens, oldest first, without sessions."""
        t = self.table
        query = select(*(t.c[name] for name in Token.__dataclass_fields__)).order_by(t.c.id)
        query = query.where(t.c.service == service, t.c.session_of.is_(None), text(_IS_VALID))
        return [Token(**row) for row in session.execute(query).mappings()]

    def revoke(self, session: Session, service: str, token_id: int) -> bool:
        """Delete a token and the sessions that were opened with it. Return False if it does not exist."""
        t = self.table
        gone = delete(t).where(t.c.service == service, or_(t.c.id == token_id, t.c.session_of == token_id))
        return bool(session.execute(gone.returning(t.c.id)).all())

    def end(self, session: Session, service: str, secret: str) -> None:
        """End a session, and delete those that have expired."""
        t = self.table
        over = or_(t.c.hash == _hash(secret), t.c.expires_at < func.now())
        session.execute(delete(t).where(t.c.service == service, t.c.session_of.is_not(None), over))


class Responses(Collaborator):
    """The responses to one actor's requests, which `console_requests` stores by idempotency key."""

    def find(self, key: str) -> tuple[bytes, Any] | None:
        """Return the digest and response stored for this key."""
        t = self.store.tables.console_requests
        query = select(t.c.digest, t.c.answer).filter_by(service=self.service, actor=self.actor, key=key)
        with self.scope.begin() as session:
            row = session.execute(query).first()
        return None if row is None else (bytes(row.digest), row.answer)

    def keep(self, session: Session, key: str, digest: bytes, answer: Any) -> None:
        """Store a response in its action's transaction. Raises IntegrityError if the key is taken."""
        t = self.store.tables.console_requests
        session.execute(delete(t).where(t.c.service == self.service, t.c.created_at < func.now() - seconds(KEPT)))
        session.execute(insert(t).values(service=self.service, actor=self.actor, key=key, digest=digest, answer=answer))


def _hash(secret: str) -> bytes:
    """Hash a secret. Secrets are long and random, so no salt or slow hash is needed."""
    return sha256(secret.encode()).digest()
