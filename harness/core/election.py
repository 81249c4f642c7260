"""Decide which workers run a service's sidecars.

Each role has a few numbered seats, which go to whoever finds them vacant. A worker that can do something the holders
cannot, because it imports other tasks, takes an extra seat. Sidecars are safe to run concurrently, so an election only
saves resources: briefly having too many holders is harmless.
"""

from collections.abc import Collection
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Seat:
    """A worker's right to run the sidecar `role`.

    Attributes:
        number: From 1, or 0 for an extra seat.
        holder: Identifies one run of a worker.
        abilities: What its sidecar does only because of the worker's own code or settings, such as reading a source.
    """

    role: str
    number: int
    holder: str
    abilities: frozenset[str] = frozenset()

    @property
    def name(self) -> str:
        """The key under which the seat is stored."""
        return f"{self.role}:{self.number or self.holder}"


def choose_seat(role: str, holder: str, abilities: frozenset[str], taken: Collection[Seat], size: int) -> Seat | None:
    """Return the seat that a worker should hold, given those that are `taken`, or None if it is not needed."""
    seats = [seat for seat in taken if seat.role == role]
    if own := [seat for seat in seats if seat.holder == holder and seat.number]:
        return own[0]
    others = [seat for seat in seats if seat.holder != holder]
    if vacant := set(range(1, size + 1)) - {seat.number for seat in others}:
        return Seat(role, min(vacant), holder, abilities)
    if abilities.difference(*(seat.abilities for seat in others)):
        return Seat(role, 0, holder, abilities)
    return None
