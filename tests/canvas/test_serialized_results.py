"""A callback gets a result that the fence cannot store, or leaves a dead letter."""

from uuid import uuid4

import pytest
from sqlalchemy.util import immutabledict

from tests.canvas.pickling_jobs import Basket, define
from tests.rigs.apps.shop import run
from tests.rigs.workers import until

SETTINGS = {
    "task_serializer": "pickle",
    "accept_content": ["json", "pickle", "listing"],
    "harness_fence_wait": 0.5,
    "harness_busy_delay": 0.1,
}


@pytest.fixture(scope="module", params=["redis", "harness://"])
def shop(request, servers, tmp_path_factory):
    with run(define, servers, tmp_path_factory.mktemp("results"), request.param, **SETTINGS) as shop:
        yield shop


@pytest.fixture
def first():
    return uuid4().hex


def send_chain(shop, job, first, **options):
    (job.s().set(task_id=first) | shop.show.s().set(task_id=f"after-{first}", **options)).apply_async()


def list_letters(shop, first):
    return [letter.error_message for letter in shop.state.letters() if first in letter.error_message]


def test_chain_whose_result_is_lost_in_a_crash_leaves_one_dead_letter(shop, first):
    shop.arm("after_commit", "kill_process", first)
    send_chain(shop, shop.divide, first)
    until(lambda: list_letters(shop, first) and shop.state.settled(first), 60)
    [message] = list_letters(shop, first)
    assert "To resume the chain" in message
    assert (shop.notes(first), shop.notes(f"after-{first}")) == (["divided"], [])


def test_chain_whose_handler_raises_after_its_commit_records_that_and_its_unsent_step(shop, first):
    send_chain(shop, shop.raise_after_commit, first)
    until(lambda: len(list_letters(shop, first)) > 1 and shop.state.settled(first), 60)
    assert sorted("failed after job.commit()" in text for text in list_letters(shop, first)) == [False, True]


def test_immutable_callback_is_sent_after_a_crash_without_a_dead_letter(shop, first):
    shop.arm("after_commit", "kill_process", first)
    (shop.divide.s().set(task_id=first) | shop.show.si(7).set(task_id=f"after-{first}")).apply_async()
    until(lambda: shop.notes(f"after-{first}") and shop.state.settled(first), 60)
    assert list_letters(shop, first) == []


def test_chain_that_is_sent_again_after_its_end_leaves_no_dead_letter(shop, first):
    for deliveries in (1, 2):
        send_chain(shop, shop.divide, first)
        shop.wait_for_outcomes(first, deliveries)
        until(lambda: shop.notes(f"after-{first}") and shop.state.settled(first), 60)
    assert (shop.notes(f"after-{first}"), list_letters(shop, first)) == (["Fraction(1, 3)"], [])


def test_chain_that_is_sent_again_during_a_long_run_leaves_no_dead_letter(shop, first):
    with shop.state.block_handlers():
        send_chain(shop, shop.divide, first)
        send_chain(shop, shop.divide, first)
        if shop.harness.app.conf.broker_url != "harness://":  # where both are one row
            shop.wait_for_outcomes(first, 2)  # the copy has gone through the inbox
    until(lambda: shop.notes(f"after-{first}") and shop.state.settled(first), 60)
    assert (shop.notes(f"after-{first}"), list_letters(shop, first)) == (["Fraction(1, 3)"], [])


def test_callback_that_only_a_later_message_has_leaves_a_dead_letter(shop, first):
    shop.divide.apply_async(task_id=first)
    until(lambda: shop.state.settled(first), 60)
    send_chain(shop, shop.divide, first)
    until(lambda: list_letters(shop, first), 60)
    assert "was not kept" in list_letters(shop, first)[0]


@pytest.mark.parametrize("job", ["tally", "tally_with_hint"])
def test_custom_serializer_reads_an_iterator_in_a_result(shop, first, job):
    send_chain(shop, getattr(shop, job), first, serializer="listing")
    until(lambda: shop.notes(f"after-{first}"), 60)
    assert shop.notes(f"after-{first}") == ["{'numbers': [0, 1, 2]}"]


def test_fence_leaves_an_iterator_to_the_registered_encoder_of_the_callback(shop, first):
    send_chain(shop, shop.count_down, first, serializer="json")
    until(lambda: shop.notes(f"after-{first}"), 60)
    assert shop.notes(f"after-{first}") == ["{'numbers': [2, 1]}"]


def test_immediate_retry_gets_a_pickled_object_as_it_was_sent(shop, first):
    shop.consume.apply_async((Basket(1, 2, 3), immutabledict(tags=["a"])), task_id=first)
    until(lambda: shop.state.settled(first), 60)
    assert shop.notes(first) == ["3", "2", "1"]
