"""The choice of leases."""

import random

import pytest

from harness.worker.sidecars.assignment import RoleLease, choose_lease

NONE = frozenset[str]()


def test_worker_takes_the_first_free_lease() -> None:
    taken = [RoleLease("relay", 2, "b"), RoleLease("watch", 1, "b")]
    assert choose_lease(RoleLease("relay", 0, "a"), taken, 2) == RoleLease("relay", 1, "a")


def test_worker_is_not_needed_when_the_holders_can_do_its_work() -> None:
    taken = [RoleLease("watch", 1, "b", frozenset("x")), RoleLease("watch", 2, "c", frozenset("yz"))]
    assert choose_lease(RoleLease("watch", 0, "a", frozenset("xy")), taken, 2) is None


def test_failing_holder_is_replaced_only_by_a_worker_that_has_not_failed() -> None:
    taken = [RoleLease("relay", 1, "b", is_failing=True)]
    assert choose_lease(RoleLease("relay", 0, "a"), taken, 1) == RoleLease("relay", 1, "a")
    assert choose_lease(RoleLease("relay", 0, "a"), taken, 2) == RoleLease("relay", 2, "a")
    assert choose_lease(RoleLease("relay", 0, "a", is_failing=True), taken, 1) is None
    assert choose_lease(RoleLease("relay", 0, "b", is_failing=True), taken, 1) == taken[0]


def test_abilities_of_a_failing_holder_do_not_count() -> None:
    taken = [RoleLease("watch", 1, "b"), RoleLease("watch", 0, "c", frozenset("x"), is_failing=True)]
    wanted = RoleLease("watch", 0, "a", frozenset("x"))
    assert choose_lease(wanted, taken, 1) == wanted


@pytest.mark.parametrize("seed", range(20))
def test_election_settles_with_every_ability_covered(seed: int) -> None:
    rng = random.Random(seed)
    workers: dict[str, frozenset[str]] = {}
    leases: dict[str, RoleLease] = {}

    def vote() -> dict[str, RoleLease]:
        for holder in rng.sample(sorted(workers), len(workers)):
            lease = choose_lease(RoleLease("watch", 0, holder, workers[holder]), leases.values(), 2)
            leases.pop(holder, None)
            leases.update({holder: lease} if lease else {})
        return dict(leases)

    for number in range(30):
        workers[f"worker{number}"] = frozenset(rng.sample("abcd", rng.randint(0, 2)))
        for gone in rng.sample(sorted(workers), rng.randint(0, 1)):
            del workers[gone]
            leases.pop(gone, None)
        vote()
        assert vote() == vote()
        numbered = sorted(lease.number for lease in leases.values() if lease.number)
        assert len(numbered) == len(set(numbered)) == min(2, len(workers))
        assert NONE.union(*(lease.abilities for lease in leases.values())) == NONE.union(*workers.values())
        assert len(leases) <= 2 + len("abcd")
