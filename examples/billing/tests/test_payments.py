"""Each payment moves money at most once, whatever Stripe answers."""

from datetime import date, timedelta

import pytest
from sqlalchemy import delete, select, text, update
from sqlalchemy.orm import Session

from billing.models import Payment, Subscription
from billing.payments import check_pending_payments, renew_subscriptions, settle_payment
from harness.testing import Jobs
from tests.mock_provider import (
    BANK_ACCOUNT,
    CARD,
    DECLINED_CARD,
    SERVER_ERROR,
    Fault,
    MockProvider,
    Perform,
    Response,
    lose_response,
    perform_and_fail,
    reject,
)
from tests.shop import Shop


def fail(_: Perform) -> Response:
    return SERVER_ERROR


def arrive_second(perform: Perform) -> Response:
    """Let an earlier copy of the request, which had timed out, get through first."""
    perform()
    return perform()


def add_other_payments(provider: MockProvider, count: int) -> None:
    for _ in range(count):
        provider.add("payment_intent", customer="cus_1", amount=100, status="succeeded")


def test_repeated_request_charges_once(shop: Shop) -> None:
    assert shop.request() == "due"
    assert shop.settle() == "succeeded"
    assert shop.client.put("/orders/1/payment", json={"customer": "cus_1", "cents": 1}).status_code == 409
    assert (shop.jobs.drain(), shop.provider.count("cus_1")) == ([], 1)


@pytest.mark.parametrize("is_response_lost", [False, True])
def test_intent_is_not_confirmed_by_the_run_that_stores_its_id(shop: Shop, is_response_lost: bool) -> None:
    shop.request()
    if is_response_lost:
        shop.provider.faults["cus_1", "create"] = lose_response
        shop.jobs.run(settle_payment, "order-1")
    shop.jobs.run(settle_payment, "order-1")
    assert (shop.get_provider_id(), shop.provider.count("cus_1")) == ("pi_1", 0)


@pytest.mark.parametrize("fault", [fail, perform_and_fail, lose_response, arrive_second])
def test_fault_in_each_call_moves_money_once(shop: Shop, fault: Fault) -> None:
    shop.provider.faults = {("cus_1", action): fault for action in ("create", "confirm", "refund")}
    assert (shop.settle(), shop.settle("refund")) == ("succeeded", "succeeded")
    assert (shop.provider.count("cus_1"), shop.provider.count("cus_1", "refund")) == (1, 1)
    assert (shop.provider.faults, shop.list_errors()) == ({}, [])


def test_retries_outlast_an_outage_of_an_hour(shop: Shop) -> None:
    shop.provider.outages["cus_1"] = fail
    shop.request()
    shop.jobs.advance(3600)
    shop.provider.outages.clear()
    assert shop.settle() == "succeeded"


def test_order_is_charged_after_two_days_without_workers(shop: Shop) -> None:
    shop.request()
    shop.let_pass(days=2)
    assert shop.settle() == "succeeded"


@pytest.mark.parametrize("runs", [0, 1])
@pytest.mark.parametrize("state", ["failed", "succeeded"])
def test_row_that_is_no_longer_due_is_not_charged(shop: Shop, runs: int, state: str) -> None:
    shop.request()
    for _ in range(runs):
        shop.jobs.run(settle_payment, "order-1")
    shop.session.execute(update(Payment).values(state=state))
    assert shop.settle() == state
    assert (len(shop.provider.payments), shop.provider.count("cus_1")) == (runs, 0)


# Declines and rejections


@pytest.mark.parametrize("is_response_lost", [False, True])
def test_decline_is_a_result(shop: Shop, is_response_lost: bool) -> None:
    shop.provider.methods["cus_1"] = DECLINED_CARD
    if is_response_lost:
        shop.provider.faults["cus_1", "confirm"] = lose_response
    assert shop.settle() == "failed"
    assert (shop.provider.requests.count("confirm"), shop.list_errors()) == (1, [])


@pytest.mark.parametrize(("cents", "method", "reason"), [(30, CARD, "at least 50 cents"), (500, None, "no default")])
def test_rejection_ends_at_once_with_its_reason(shop: Shop, cents: int, method: str | None, reason: str) -> None:
    shop.provider.methods["cus_1"] = method
    assert shop.settle(cents=cents) == "failed"
    assert reason in shop.jobs.assert_dead(settle_payment, attempts=1).error_message


def test_rejected_confirmation_ends_at_once_with_its_reason(shop: Shop) -> None:
    shop.provider.faults["cus_1", "confirm"] = lambda _: reject("payment_intent_mandate_invalid", "No mandate.")
    assert shop.settle() == "failed"
    assert "No mandate." in shop.jobs.assert_dead(settle_payment, attempts=1).error_message


@pytest.mark.parametrize("method", [DECLINED_CARD, None])
def test_retry_charges_the_new_card_on_one_intent(shop: Shop, method: str | None) -> None:
    shop.provider.methods["cus_1"] = method
    shop.settle()
    shop.provider.methods["cus_1"] = CARD
    assert shop.settle() == "failed"
    assert shop.request("payment/retries/1") == "due"
    assert [shop.settle(f"payment/retries/{number}") for number in (1, 2)] == ["succeeded", "succeeded"]
    assert [each["status"] for each in shop.provider.select()] == ["succeeded"]


def test_intent_is_not_confirmed_after_the_amount_has_changed(shop: Shop) -> None:
    shop.provider.methods["cus_1"] = DECLINED_CARD
    shop.settle(cents=9000)
    shop.session.execute(update(Payment).values(cents=500))
    shop.provider.methods["cus_1"] = CARD
    assert (shop.settle("payment/retries/1"), shop.provider.count("cus_1")) == ("due", 0)
    assert shop.list_errors() == ["order-1 is for 500 cents, but pi_1 has that name and is for 9000."]


def test_repeated_retry_tries_the_card_once(shop: Shop) -> None:
    shop.provider.methods["cus_1"] = DECLINED_CARD
    shop.settle()
    assert [shop.settle("payment/retries/1") for _ in range(2)] == ["failed", "failed"]
    assert shop.provider.requests.count("confirm") == 2


def test_rejected_retry_can_be_repeated(shop: Shop) -> None:
    assert shop.client.put("/orders/1/payment/retries/1").status_code == 404
    shop.provider.methods["cus_1"] = DECLINED_CARD
    shop.settle()
    shop.provider.methods["cus_1"] = None
    assert shop.client.put("/orders/1/payment/retries/1").status_code == 409
    shop.provider.methods["cus_1"] = CARD
    assert shop.settle("payment/retries/1") == "succeeded"


# Pending payments and webhooks


@pytest.mark.parametrize(("status", "state"), [("succeeded", "succeeded"), ("requires_payment_method", "failed")])
def test_pending_payment_is_settled_by_its_webhook(shop: Shop, status: str, state: str) -> None:
    shop.provider.methods["cus_1"] = BANK_ACCOUNT
    assert shop.settle() == "due"
    shop.provider.payments["pi_1"]["status"] = status
    shop.report(shop.provider.payments["pi_1"])
    assert (shop.request(), shop.provider.requests.count("confirm")) == (state, 1)


def test_pending_payment_is_read_once_a_day_until_it_ends(shop: Shop) -> None:
    shop.provider.methods["cus_1"] = BANK_ACCOUNT
    shop.settle()
    shop.provider.requests.clear()
    for day in range(1, 10):
        shop.let_pass(days=1)
        if day == 7:
            shop.provider.payments["pi_1"]["status"] = "succeeded"
        shop.jobs.run(check_pending_payments)
        shop.jobs.drain()
    assert (shop.request(), shop.provider.requests, shop.list_errors()) == ("succeeded", ["read"] * 7, [])


@pytest.mark.parametrize("kind", ["payment_intent", "refund"])
@pytest.mark.parametrize("metadata", [{}, {"name": "Gift card"}, {"name": "order-1"}])
def test_event_of_another_application_is_ignored(shop: Shop, kind: str, metadata: dict[str, str]) -> None:
    shop.report(shop.provider.add(kind, status="succeeded", metadata=metadata))
    assert (shop.provider.requests, shop.list_errors()) == ([], [])


def test_event_with_a_wrong_signature_is_rejected(shop: Shop) -> None:
    shop.report(shop.provider.add("payment_intent", status="succeeded"), secret="a guess", status=401)
    assert shop.jobs.rows() == []


# Restores


def test_payment_that_a_restore_lost_is_found_on_a_later_page(shop: Shop) -> None:
    shop.settle()
    shop.session.execute(delete(Payment))
    shop.let_pass(days=6)
    add_other_payments(shop.provider, 250)
    spare = {"customer": "cus_1", "amount": 500, "payment_method": CARD, "metadata": {"name": "order-1"}}
    shop.provider.add("payment_intent", status="requires_confirmation", **spare)
    assert (shop.settle(), shop.get_provider_id()) == ("succeeded", "pi_1")


def test_restored_row_finds_its_payment_at_any_age(shop: Shop) -> None:
    shop.settle()
    shop.let_pass(days=90)
    shop.session.execute(update(Payment).values(state="due", provider_id=None))
    shop.jobs.run(settle_payment, "order-1")
    assert (shop.settle(), shop.provider.count("cus_1")) == ("succeeded", 1)


@pytest.mark.parametrize(("method", "state"), [(CARD, "succeeded"), (BANK_ACCOUNT, "due")])
def test_retry_finds_the_payment_that_followed_a_restored_failure(shop: Shop, method: str, state: str) -> None:
    shop.provider.methods["cus_1"] = method
    shop.settle()
    shop.session.execute(update(Payment).values(state="failed"))
    assert (shop.settle("payment/retries/1"), shop.provider.requests.count("confirm")) == (state, 1)


def test_reused_order_number_becomes_a_dead_letter(shop: Shop) -> None:
    shop.settle()
    shop.session.execute(delete(Payment))
    assert (shop.settle(cents=9000), shop.get_provider_id()) == ("due", None)
    assert shop.list_errors() == ["order-1 is for 9000 cents, but pi_1 has that name and is for 500."]


def test_event_of_a_payment_without_a_row_becomes_a_dead_letter(shop: Shop) -> None:
    shop.settle()
    shop.session.execute(delete(Payment))
    shop.report(shop.provider.payments["pi_1"])
    assert shop.list_errors() == ["Stripe reports the payment order-1, which has no row."]


def test_old_payments_are_not_read(shop: Shop) -> None:
    add_other_payments(shop.provider, 3000)
    shop.let_pass(days=8)
    assert (shop.settle(), shop.provider.requests.count("read")) == ("succeeded", 3)


# Refunds and renewals


def test_unpaid_order_is_not_refunded(shop: Shop) -> None:
    shop.request()
    assert shop.client.put("/orders/1/refund").status_code == 409


@pytest.mark.parametrize(("cents", "reason"), [(500, "already been refunded"), (100, "Only 400 cents")])
def test_refund_after_one_by_support_ends_at_once_with_the_reason(shop: Shop, cents: int, reason: str) -> None:
    shop.settle()
    shop.provider.add("refund", payment_intent="pi_1", amount=cents, status="succeeded")
    assert shop.settle("refund") == "failed"
    assert reason in shop.jobs.assert_dead(settle_payment, attempts=1).error_message


def test_refund_that_fails_later_is_recorded(shop: Shop) -> None:
    shop.settle()
    shop.settle("refund")
    shop.provider.payments["re_2"]["status"] = "failed"
    shop.report(shop.provider.payments["re_2"])
    assert (shop.settle("refund"), len(shop.provider.payments)) == ("failed", 2)


def test_two_sweeps_renew_once(harness_jobs: Jobs, harness_session: Session, provider: MockProvider) -> None:
    harness_session.add(Subscription(customer="cus_1", cents=900, renews_on=date.today() - timedelta(days=2)))
    harness_jobs.run(renew_subscriptions)
    harness_jobs.run(renew_subscriptions)
    harness_jobs.drain()
    assert provider.count("cus_1") == 1
    assert harness_session.scalar(select(Subscription.renews_on)) == date.today() + timedelta(days=28)


def test_subscription_that_fails_holds_up_no_other(shop: Shop) -> None:
    shop.session.execute(text("ALTER TABLE payments ADD CHECK (cents > 0)"))
    day = date.today() - timedelta(days=2)
    shop.session.add_all(Subscription(customer=f"cus_{cents}", cents=cents, renews_on=day) for cents in (0, 900))
    for _ in range(2):
        shop.jobs.run(renew_subscriptions)
        shop.jobs.drain()
    assert (shop.provider.count("cus_900"), len(shop.list_errors())) == (1, 1)


def test_declined_renewal_is_paid_once_with_the_new_card(shop: Shop) -> None:
    day = date.today() - timedelta(days=2)
    shop.session.add(Subscription(id=7, customer="cus_1", cents=900, renews_on=day))
    shop.provider.methods["cus_1"] = DECLINED_CARD
    shop.jobs.run(renew_subscriptions)
    shop.jobs.drain()
    assert shop.session.scalar(select(Payment.state)) == "failed"
    shop.provider.methods["cus_1"] = CARD
    for number, state in [(1, "due"), (1, "succeeded"), (2, "succeeded")]:
        assert shop.client.put(f"/payments/renewal-7-{day}/retries/{number}").json() == state
        shop.jobs.drain()
    assert ([each["status"] for each in shop.provider.select()], shop.list_errors()) == (["succeeded"], [])


@pytest.mark.parametrize(("name", "status"), [("refund-order-1", 404), ("renewal-7", 404), ("order%00", 422)])
def test_only_an_existing_charge_can_be_retried(shop: Shop, name: str, status: int) -> None:
    shop.settle()
    shop.settle("refund")
    assert shop.client.put(f"/payments/{name}/retries/1").status_code == status
