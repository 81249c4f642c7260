"""The threads of a worker take turns on a few connections."""

import threading

import pytest

from harness.db.errors import DatabaseUnavailable
from harness.db.pooling import quota
from tests.rigs.workers import until


def test_turns_come_in_order_of_arrival():
    shared, order = quota.Quota(1), []

    def use(number):
        with shared.take():
            order.append(number)

    threads = [threading.Thread(target=use, args=[number]) for number in range(3)]
    with shared.take(), shared.take():  # nested use counts once
        for number, thread in enumerate(threads):
            thread.start()
            until(lambda number=number: len(shared._line) == number + 2)
        assert order == []
    use("newcomer")
    for thread in threads:
        thread.join()
    assert order == [0, 1, 2, "newcomer"]


def test_line_that_does_not_move_is_an_outage_except_for_exempt_work(monkeypatch):
    monkeypatch.setattr(quota, "TIMEOUT", 0.01)
    shared = quota.Quota(0)
    with pytest.raises(DatabaseUnavailable, match="harness_pool_size"), shared.take():
        pass
    with shared.exempt(), shared.take():
        assert not shared._line
