"""The choice of seats."""

import random

import pytest

from harness.core.election import Seat, choose_seat

NONE = frozenset[str]()


def test_worker_takes_the_first_vacant_seat() -> None:
    taken = [Seat("relay", 2, "b"), Seat("watch", 1, "b")]
    assert choose_seat("relay", "a", NONE, taken, 2) == Seat("relay", 1, "a")


def test_worker_is_not_needed_when_the_holders_can_do_its_work() -> None:
    taken = [Seat("watch", 1, "b", frozenset("x")), Seat("watch", 2, "c", frozenset("yz"))]
    assert choose_seat("watch", "a", frozenset("xy"), taken, 2) is None


@pytest.mark.parametrize("seed", range(20))
def test_election_settles_with_every_ability_covered(seed: int) -> None:
    rng = random.Random(seed)
    workers: dict[str, frozenset[str]] = {}
    seats: dict[str, Seat] = {}

    def vote() -> dict[str, Seat]:
        for holder in rng.sample(sorted(workers), len(workers)):
            seat = choose_seat("watch", holder, workers[holder], seats.values(), 2)
            seats.pop(holder, None)
            seats.update({holder: seat} if seat else {})
        return dict(seats)

    for number in range(30):
        workers[f"worker{number}"] = frozenset(rng.sample("abcd", rng.randint(0, 2)))
        for gone in rng.sample(sorted(workers), rng.randint(0, 1)):
            del workers[gone]
            seats.pop(gone, None)
        vote()
        assert vote() == vote()
        numbered = sorted(seat.number for seat in seats.values() if seat.number)
        assert len(numbered) == len(set(numbered)) == min(2, len(workers))
        assert NONE.union(*(seat.abilities for seat in seats.values())) == NONE.union(*workers.values())
        assert len(seats) <= 2 + len("abcd")
