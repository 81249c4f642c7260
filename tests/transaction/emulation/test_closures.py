"""An after-commit callback never gets a library's object in an outdated state, and many callbacks stay cheap."""

import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace

import pytest

from harness.transaction.guesses.closures import Recorded, Snapshot


def test_executor_that_was_shut_down_stays_shut_down():
    with ThreadPoolExecutor(1) as executor:
        executor.submit(int).result()
        callback = Snapshot(partial(executor.submit, int))
        callback.take()
    assert callback.settle() is None
    with pytest.raises(RuntimeError, match="after shutdown"):
        callback()


def test_replaced_item_that_cannot_be_compared_counts_as_changed():
    class Matrix:
        __hash__ = None

        def __eq__(self, other):
            raise ValueError("The truth value is ambiguous.")

    batch = [Matrix()]
    callback = Snapshot(lambda: len(batch))
    callback.take()
    assert callback.settle() is None
    batch[0] = Matrix()
    assert callback.settle() == "batch"


@dataclass(slots=True)
class Slotted:
    state: object


class Model:
    """Has what a Django model is recognised by."""

    _meta = None

    def __init__(self, state):
        self._state = SimpleNamespace(adding=False, fields_cache={})
        self.state = state


def read_state(row):
    return row["state"] if isinstance(row, dict) else row.state


def write_state(row, value):
    if isinstance(row, dict):
        row["state"] = value
    else:
        row.state = value


ROWS = pytest.mark.parametrize("build", [dict, SimpleNamespace, Slotted, Model])


@ROWS
@pytest.mark.parametrize("count", [20, 500])
def test_callbacks_over_one_list_each_see_their_own_moment(build, count):
    rows = [build(state=0) for _ in range(count)]
    recorded, compared, snapshots, expected = Recorded(), {}, [], []
    for step in range(30):
        if step % 3 == 0:
            write_state(rows[step % 20], step)
        if step % 10 == 5:
            rows.append(build(state=step))
        snapshots.append(Snapshot(lambda: [read_state(row) for row in rows[:20]]))
        snapshots[-1].take(recorded=recorded)
        expected.append([read_state(row) for row in rows[:20]])
    for row in rows:
        write_state(row, "last")
    assert [snapshot.settle(compared) for snapshot in snapshots] == [None] * 30
    assert [snapshot() for snapshot in snapshots] == expected
    assert {read_state(row) for row in rows} == {"last"}


def test_change_inside_a_shared_list_fails_only_the_callbacks_before_it():
    rows = [[number] for number in range(20)]
    recorded, compared = Recorded(), {}
    snapshots = [Snapshot(lambda: len(rows)) for _ in range(4)]
    for snapshot in snapshots[:2]:
        snapshot.take(recorded=recorded)
    rows[7][0] = "other"
    for snapshot in snapshots[2:]:
        snapshot.take(recorded=recorded)
    assert [snapshot.settle(compared) for snapshot in snapshots] == ["rows", "rows", None, None]


@ROWS
def test_callbacks_over_one_list_record_its_items_once(build):
    rows = [build(state=0) for _ in range(200)]
    recorded = Recorded()
    snapshots = [Snapshot(lambda index=index: read_state(rows[index])) for index in range(200)]
    snapshots.pop().take(recorded=recorded)
    tracemalloc.start()
    try:
        for snapshot in snapshots:
            snapshot.take(recorded=recorded)
        held = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert held / len(snapshots) < 2000  # a recording of 100 rows alone takes 20,000 bytes or more


MODE = "first"


def test_callbacks_share_only_the_globals_that_are_unchanged(monkeypatch):
    recorded = Recorded()
    snapshots = [Snapshot(lambda: MODE) for _ in range(4)]
    for snapshot, mode in zip(snapshots, ["first", "first", "second", "second"], strict=True):
        monkeypatch.setitem(globals(), "MODE", mode)
        snapshot.take(recorded=recorded)
    assert [snapshot.find_changed_global(by_anyone=True) for snapshot in snapshots] == ["MODE", "MODE", None, None]


def test_replaced_item_of_a_shared_list_fails_only_the_callbacks_before_it():
    ids = list(range(20))
    recorded = Recorded()
    snapshots = [Snapshot(lambda: len(ids)) for _ in range(4)]
    for snapshot, last in zip(snapshots, [19, 19, 20, 20], strict=True):
        ids[-1] = last
        snapshot.take(recorded=recorded)
    assert [snapshot.settle() for snapshot in snapshots] == ["ids", "ids", None, None]


@ROWS
@pytest.mark.parametrize("collect", [list, lambda rows: dict(enumerate(rows)), lambda rows: [(0, row) for row in rows]])
@pytest.mark.parametrize("count", [150, 5000])
def test_callback_sees_every_object_of_a_large_batch_as_it_was(build, collect, count):
    rows = [build(state=build(state=0)) for _ in range(count)]
    batch = collect(rows)

    def read_batch():
        items = batch.values() if isinstance(batch, dict) else batch
        return {read_state(read_state(item[1] if isinstance(item, tuple) else item)) for item in items}

    callback = Snapshot(read_batch)
    callback.take()
    for row in rows:
        write_state(read_state(row), "later")
    assert (callback.settle(), callback(), read_batch()) == (None, {0}, {"later"})


@ROWS
def test_callbacks_over_one_large_batch_each_see_their_own_moment(build):
    rows = [build(state=0) for _ in range(300)]
    recorded, snapshots = Recorded(), []
    for value in 0, 0, 1, 1, 2:
        write_state(rows[-1], value)
        snapshots.append(Snapshot(lambda: read_state(rows[-1])))
        snapshots[-1].take(recorded=recorded)
    write_state(rows[-1], "last")
    assert [snapshot.settle() for snapshot in snapshots] == [None] * 5
    assert [snapshot() for snapshot in snapshots] == [0, 0, 1, 1, 2]


def test_large_batch_of_dictionaries_keeps_additions_whatever_their_keys():
    for rows in [{number: 0} for number in range(300)], [{"id": 0} for _ in range(299)] + [{"id": 0, "late": 0}]:
        callback = Snapshot(lambda rows=rows: [dict(row) for row in rows])
        callback.take()
        expected = [{"late": 1} | row for row in rows]
        for row in rows:
            row.update(dict.fromkeys(row, 1), late=1)
        callback.settle()
        assert callback() == expected


def test_entry_that_is_added_to_a_large_batch_is_recorded_for_the_next_callback():
    rows, recorded = [{"id": 0} for _ in range(300)], Recorded()
    snapshots = [Snapshot(lambda: rows[-1]["state"]) for _ in range(2)]
    snapshots[0].take(recorded=recorded)
    rows[-1]["state"] = "new"
    snapshots[1].take(recorded=recorded)
    rows[-1]["state"] = "later"
    snapshots[1].settle()
    assert snapshots[1]() == "new"


def test_further_objects_that_the_callback_assigns_keep_their_latest_values():
    rows = [SimpleNamespace(count=0) for _ in range(300)]

    def count():
        for row in rows:
            row.count += 1

    callback = Snapshot(count)
    callback.take()
    count()
    callback.settle()
    callback()
    assert {row.count for row in rows} == {2}


def test_callbacks_of_a_transaction_share_one_allowance():
    recorded, batches = Recorded(), [[Slotted(0) for _ in range(15_000)] for _ in range(2)]
    snapshots = [Snapshot(lambda rows=rows: sum(row.state == 0 for row in rows)) for rows in batches]
    for snapshot in snapshots:
        snapshot.take(recorded=recorded)
    for row in batches[0] + batches[1]:
        row.state = 1
    assert [snapshot.settle() for snapshot in snapshots] == [None, None]
    assert [round(snapshot(), -3) for snapshot in snapshots] == [15_000, 5000]
