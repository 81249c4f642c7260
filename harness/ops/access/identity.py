"""Identities, their permissions, and the tenants that each permission applies to."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import StrEnum

lazy from harness.schema.tables import Tenants  # every page of Django's admin asks for an identity


class Permission(StrEnum):
    """An operation that an identity may perform."""

    view = "view"
    """View dead letters, jobs and the inbox, without arguments or error messages."""
    view_payload = "view_payload"
    """View arguments, messages and error messages, and reveal masked values."""
    replay = "replay"
    edit = "edit"
    """Send a dead letter as a new job with different arguments."""
    discard = "discard"
    bulk = "bulk"
    """Replay or discard every dead letter that matches a filter."""
    steer = "steer"
    """Pause, resume, run now, postpone and cancel."""
    audit = "audit"
    """Read the audit log."""
    platform = "platform"
    """Access every tenant, rows without a tenant, and service-wide state."""


#: The highest clearance. Jobs whose level is unknown require it.
HIGHEST = 3
#: The clearance for a tenant that the identity cannot access.
NO_ACCESS = -1


@dataclass(frozen=True, slots=True)
class Identity:
    """A user or program.

    Args:
        name: The actor recorded in the audit log.
        permissions: The operations allowed.
        tenants: The tenants that the permissions apply to. None means all.
        clearance: The highest data level that the identity may see, 0 to 3.
        roles: Set by `combine`. Access is then decided per role, and the fields above are only their union.
    """

    name: str
    permissions: frozenset[Permission] = frozenset()
    tenants: frozenset[str] | None = frozenset()
    clearance: int = 0
    roles: tuple[Identity, ...] = ()

    def __post_init__(self) -> None:
        # `in` would otherwise match any part of the string, and grant the tenant "a" with "acme".
        for name in ("permissions", "tenants"):
            if isinstance(value := getattr(self, name), str):
                object.__setattr__(self, name, frozenset([value]))

    @classmethod
    def superuser(cls, name: str) -> Identity:
        """Return an identity with every permission for every row."""
        return cls(name, frozenset(Permission), None, HIGHEST)

    @classmethod
    def combine(cls, name: str, roles: Sequence[Identity]) -> Identity:
        """Return an identity with several roles, each limited to its own tenants and clearance.

        A role with no permission other than `platform` grants no operations. Instead, it supplies the tenants of the
        roles that list none. If it lists no tenants itself, its clearance is the minimum for all roles.

        Args:
            name: The actor recorded in the audit log.
            roles: One identity per role.

        Returns:
            The combined identity.
        """
        scopes = [role for role in roles if role.permissions <= {Permission.platform}]
        floor = max((role.clearance for role in scopes if role.tenants == frozenset()), default=0)
        resolved = []
        for role in roles:
            role = replace(role, clearance=max(role.clearance, floor))
            resolved.append(role)
            if role.tenants == frozenset():
                resolved += [_merge(role.name, [role, scope]) for scope in scopes]
        return replace(_merge(name, roles), roles=tuple(resolved) if len(roles) > 1 else ())

    def may(self, permission: Permission) -> bool:
        """Return whether any role has the permission, for any tenant."""
        return permission in self.permissions

    def tenants_for(self, *permissions: Permission, clearance: int = 0) -> Tenants:
        """Return the tenants for which the identity has all of `permissions`, with at least `clearance`."""
        names: frozenset[str] | None = None
        unowned = True
        for permission in permissions:
            granted = _merge("", [role for role in self._roles_with(permission) if role.clearance >= clearance])
            if not granted.may(Permission.platform):
                unowned = False
                if granted.tenants is not None:
                    names = granted.tenants if names is None else names & granted.tenants
        return Tenants(names, unowned)

    def clearance_for(self, tenant: str | None, *permissions: Permission) -> int:
        """Return the highest level at which all of `permissions` apply to a tenant, or `NO_ACCESS`."""
        return min(
            max((role.clearance for role in self._roles_with(permission) if role._covers(tenant)), default=NO_ACCESS)
            for permission in permissions
        )

    def _roles_with(self, permission: Permission) -> list[Identity]:
        return [role for role in self.roles or (self,) if role.may(permission)]

    def _covers(self, tenant: str | None) -> bool:
        if self.may(Permission.platform):
            return True
        return tenant is not None and (self.tenants is None or tenant in self.tenants)


def _merge(name: str, roles: Sequence[Identity]) -> Identity:
    tenants = [role.tenants for role in roles]
    return Identity(
        name,
        frozenset().union(*(role.permissions for role in roles)),
        None if None in tenants else frozenset().union(*(each for each in tenants if each)),
        max((role.clearance for role in roles), default=0),
    )
