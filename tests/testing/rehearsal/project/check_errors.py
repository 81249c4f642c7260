"""A rehearsal that cannot try its faults must not pass."""

import pytest
import shop
from accounts import create_account, get_balance, prepare

from harness.testing import RehearsalError

CHARGE = prepare(shop.charge)
#: The arguments of `rehearse`, and words of its error.
MISTAKES = {
    "an ID is observed": (CHARGE, lambda account, cents: (account, get_balance(account)), {}, "gave different values"),
    "nothing changes": (CHARGE, lambda account, cents: "same", {}, r"did not change .* pass accept=\['same'\]"),
    "no such row": (lambda: shop.charge.s(-1, 500), lambda *_: 0, {}, "Without any fault, .* left a dead letter"),
    "prepare sends": (lambda: shop.charge.delay(create_account(), 500), get_balance, {}, "must return a signature"),
    "a signature": (shop.charge.s(1, 500), get_balance, {}, "takes two functions"),
    "a chain": (lambda: CHARGE() | CHARGE(), get_balance, {}, "returned a chain"),
    "a fixed ID": (lambda: CHARGE().set(task_id=17), get_balance, {}, "the job ID '17' twice"),
    "another queue": (lambda: CHARGE().set(queue="slow"), get_balance, {}, r"options=\['-Q', 'shop,slow'\]"),
    "an unknown task": (lambda: shop.app.signature("shop.missing"), get_balance, {}, "has no task 'shop.missing'"),
    "an untracked task": (prepare(shop.untracked), get_balance, {}, "neither a job nor tracked"),
    "an unknown fault": (CHARGE, get_balance, {"only": "killed"}, "Choose from:\n  a duplicate after"),
    "one accepted value": (CHARGE, get_balance, {"accept": "failed"}, r"accept=\['failed'\]"),
    "no faults": (CHARGE, get_balance, {"max_faults": 0}, "at least 4"),
    "not a boolean": (CHARGE, get_balance, {"overlap": "no"}, "True, False or None"),
    "no time": (CHARGE, get_balance, {"seconds": 0}, "positive number"),
    "a fault is not reached": (
        prepare(shop.changes_its_path),
        get_balance,
        {},
        "3 faults did not fire:\n  an error in",
    ),
    "nothing is verified": (prepare(shop.calls_a_bank), get_balance, {"only": "killed after the handler"}, "any fault"),
}


@pytest.mark.parametrize("mistake", MISTAKES)
def test_mistake_is_an_error(worker, mistake):
    prepare, observe, options, words = MISTAKES[mistake]
    with pytest.raises(RehearsalError, match=words):
        worker.rehearse(prepare, observe, **options)


def test_unchanged_value_can_be_accepted(worker):
    assert worker.rehearse(CHARGE, lambda account, cents: "same", accept=["same"], only="killed after the handler")


def test_eager_mode_is_an_error(worker, monkeypatch):
    monkeypatch.setitem(shop.app.conf, "task_always_eager", True)
    with pytest.raises(RehearsalError, match="task_always_eager"):
        worker.rehearse(CHARGE, get_balance)


def test_threads_pool_is_an_error(harness_start_worker):
    with pytest.raises(RehearsalError, match="needs the prefork pool"):
        harness_start_worker(options=["-P", "threads", "-Q", "other"]).rehearse(CHARGE, get_balance)
