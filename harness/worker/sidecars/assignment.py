"""Decide which workers run a service's sidecars.

Each role has a few numbered leases, which any worker may claim while they are free. A worker that can do something the
holders cannot, because it imports other tasks, takes an extra lease. A holder whose sidecar is failing keeps its lease
only until another worker wants it. Sidecars are safe to run concurrently, so briefly having too many holders is
harmless.
"""

from collections.abc import Collection
from dataclasses import dataclass, replace


@dataclass(frozen=True, slots=True)
class RoleLease:
    """A worker's right to run the sidecar `role`.

    Attributes:
        number: From 1, or 0 for an extra lease.
        holder: Identifies one run of a worker.
        abilities: What its sidecar does only because of the worker's own code or settings, such as reading a source.
        is_failing: Whether its sidecar crashes repeatedly, hangs or cannot reach the broker.
    """

    role: str
    number: int
    holder: str
    abilities: frozenset[str] = frozenset()
    is_failing: bool = False

    @property
    def name(self) -> str:
        """The key under which the lease is stored."""
        return f"{self.role}:{self.number or self.holder}"


def choose_lease(wanted: RoleLease, taken: Collection[RoleLease], size: int) -> RoleLease | None:
    """Return `wanted` with the number that its holder should have, or None if that worker is not needed.

    A worker whose own sidecar has been failing replaces no other, but takes a lease that is free.
    """
    leases = [lease for lease in taken if lease.role == wanted.role]
    if own := [lease.number for lease in leases if lease.holder == wanted.holder and lease.number]:
        return replace(wanted, number=own[0])
    others = [lease for lease in leases if lease.holder != wanted.holder]
    kept = [lease for lease in others if wanted.is_failing or not lease.is_failing]
    for occupied in (others, kept):
        if free := set(range(1, size + 1)) - {lease.number for lease in occupied}:
            return replace(wanted, number=min(free))
    return replace(wanted, number=0) if wanted.abilities.difference(*(lease.abilities for lease in kept)) else None
