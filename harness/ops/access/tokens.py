"""Create, list and revoke the console's access tokens."""

from collections.abc import Collection, Sequence
from typing import Any

from harness.ops.access.identity import Permission
from harness.ops.access.queries import Token, Tokens
from harness.ops.access.scope import Collaborator
from harness.store.audit import Action


class AccessTokens(Collaborator):
    """Manage tokens. This requires every permission, because a token can grant any."""

    def find(self) -> list[Token]:
        """Return the valid tokens, oldest first."""
        self.scope.require_everything(*Permission)
        with self.scope.begin() as session:
            return self.store.get(Tokens).all(session, self.service)

    def create(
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
        self.scope.require_everything(*Permission)
        with self.scope.begin() as session:
            secret = self.store.get(Tokens).create(session, self.service, name, lasts=expires, **grant)
            self.scope.audit_action(session, Action.token_created, None, token=name, **grant)
        return secret

    def revoke(self, ids: Sequence[int]) -> list[int]:
        """Revoke tokens and end their sessions. Return the IDs that existed."""
        self.scope.require_everything(*Permission)
        with self.scope.begin() as session:
            revoked = [each for each in ids if self.store.get(Tokens).revoke(session, self.service, each)]
            for each in revoked:
                self.scope.audit_action(session, Action.token_revoked, None, token=each)
        return revoked
