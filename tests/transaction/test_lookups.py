"""Counting the lookups of an entry changes nothing that the application sees."""

import copy
import json
import pickle
import threading

from harness.transaction.lookups import count_lookups


def test_counted_dictionary_keeps_its_order_and_can_be_serialized():
    place = {"tenant": 1, 5: 2, "user": 3}
    count_lookups(place, {"tenant"})
    assert json.dumps(place) == '{"tenant": 1, "5": 2, "user": 3}'
    for copied in pickle.loads(pickle.dumps(place)), copy.deepcopy(place):
        assert list(map(type, copied)) == [str, int, str]
    count_lookups(place, set())
    assert list(map(type, place)) == [str, int, str]


def test_lookup_does_not_scan_the_dictionary():
    class Unscanned(dict):
        def items(self):
            assert not keys
            return super().items()

    keys = {}
    place = Unscanned(price=1)
    keys = count_lookups(place, {"price"})
    assert (place["price"], keys["price"].lookups) == (1, 1)
    del place["price"]
    place["price"] = 1
    assert keys["price"].was_deleted()


def test_addition_to_a_thread_local_is_told_from_an_assignment():
    local = threading.local()
    local.total = local.tenant = 1
    keys = count_lookups(vars(local), {"total", "tenant"})
    local.total += 1
    local.tenant = 2
    local.total = local.tenant + local.tenant
    assert [(key.was_read, key.successor) for key in keys.values()] == [(True, 2), (False, 2)]
