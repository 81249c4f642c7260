"""The choice of seats."""

import random

import pytest

from harness.core.election import Seat, choose_seat

NONE = frozenset[str]()


def test_worker_takes_the_first_vacant_seat() -> None:
    taken = [Seat("relay", 2, "b"), Seat("watch", 1, "b")]
    assert choose_seat(Seat("relay", 0, "a"), taken, 2) == Seat("relay", 1, "a")


def test_worker_is_not_needed_when_the_holders_can_do_its_work() -> None:
    taken = [Seat("watch", 1, "b", frozenset("x")), Seat("watch", 2, "c", frozenset("yz"))]
    assert choose_seat(Seat("watch", 0, "a", frozenset("xy")), taken, 2) is None


def test_failing_holder_is_replaced_only_by_a_worker_that_has_not_failed() -> None:
    taken = [Seat("relay", 1, "b", is_failing=True)]
    assert choose_seat(Seat("relay", 0, "a"), taken, 1) == Seat("relay", 1, "a")
    assert choose_seat(Seat("relay", 0, "a"), taken, 2) == Seat("relay", 2, "a")
    assert choose_seat(Seat("relay", 0, "a", is_failing=True), taken, 1) is None
    assert choose_seat(Seat("relay", 0, "b", is_failing=True), taken, 1) == taken[0]


def test_abilities_of_a_failing_holder_do_not_count() -> None:
    taken = [Seat("watch", 1, "b"), Seat("watch", 0, "c", frozenset("x"), is_failing=True)]
    wanted = Seat("watch", 0, "a", frozenset("x"))
    assert choose_seat(wanted, taken, 1) == wanted


@pytest.mark.parametrize("seed", range(20))
def test_election_settles_with_every_ability_covered(seed: int) -> None:
    rng = random.Random(seed)
    workers: dict[str, frozenset[str]] = {}
    seats: dict[str, Seat] = {}

    def vote() -> dict[str, Seat]:
        for holder in rng.sample(sorted(workers), len(workers)):
            seat = choose_seat(Seat("watch", 0, holder, workers[holder]), seats.values(), 2)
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
