"""Decide which workers run a service's sidecars.

Each role has a few numbered seats, which any worker may claim while they are vacant. A worker that can do something the
holders cannot, because it imports other tasks, takes an extra seat. A holder whose sidecar is failing keeps its seat
only until another worker wants it. Sidecars are safe to run concurrently, so briefly having too many holders is
harmless.
"""

from collections.abc import Collection
from dataclasses import dataclass, replace


@dataclass(frozen=True, slots=True)
class Seat:
    """A worker's right to run the sidecar `role`.

    Attributes:
        number: From 1, or 0 for an extra seat.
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
        """The key under which the seat is stored."""
        return f"{self.role}:{self.number or self.holder}"


def choose_seat(wanted: Seat, taken: Collection[Seat], size: int) -> Seat | None:
    """Return `wanted` with the number that its holder should have, or None if that worker is not needed.

    A worker whose own sidecar has been failing replaces no other, but takes a seat that is vacant.
    """
    seats = [seat for seat in taken if seat.role == wanted.role]
    if own := [seat.number for seat in seats if seat.holder == wanted.holder and seat.number]:
        return replace(wanted, number=own[0])
    others = [seat for seat in seats if seat.holder != wanted.holder]
    kept = [seat for seat in others if wanted.is_failing or not seat.is_failing]
    for occupied in (others, kept):
        if vacant := set(range(1, size + 1)) - {seat.number for seat in occupied}:
            return replace(wanted, number=min(vacant))
    return replace(wanted, number=0) if wanted.abilities.difference(*(seat.abilities for seat in kept)) else None
