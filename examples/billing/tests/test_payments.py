"""Each payment reaches the provider once, whatever the provider answers."""

from collections.abc import Callable
from datetime import date, timedelta

from fastapi.testclient import TestClient
from sqlalchemy import select, update
from sqlalchemy.orm import Session

from billing.models import Payment, Subscription
from billing.payments import settle_payment
from billing.renewals import renew_subscriptions
from harness.testing import Jobs
from tests.mock_provider import SERVER_ERROR, Json, MockProvider, Response, sign_event

CHARGE = {"customer": "cus_1", "cents": 500}


def get_state(session: Session, name: str = "order-1") -> str | None:
    return session.scalar(select(Payment.state).filter_by(name=name))


def let_a_day_pass(session: Session, provider: MockProvider) -> None:
    session.execute(update(Payment).values(created_at=Payment.created_at - timedelta(days=1)))
    provider.forget_keys()


def charge_and_fail(create: Callable[[str], Json]) -> Response:
    create("succeeded")
    return SERVER_ERROR


def test_repeated_request_charges_once(client: TestClient, harness_jobs: Jobs, provider: MockProvider) -> None:
    assert client.put("/orders/1/payment", json=CHARGE).json() == "due"
    harness_jobs.drain()
    assert client.put("/orders/1/payment", json=CHARGE).json() == "succeeded"
    assert client.put("/orders/1/payment", json=CHARGE | {"cents": 1}).status_code == 409
    assert (harness_jobs.drain(), provider.count("cus_1")) == ([], 1)


def test_decline_is_a_result(client: TestClient, harness_jobs: Jobs, provider: MockProvider) -> None:
    provider.faults["cus_1"] = lambda create: (402, create("failed"))
    client.put("/orders/1/payment", json=CHARGE)
    assert len(harness_jobs.drain()) == 1
    assert client.put("/orders/1/payment", json=CHARGE).json() == "failed"


def test_charge_behind_a_500_is_found_on_a_later_page(
    client: TestClient, harness_jobs: Jobs, harness_session: Session, provider: MockProvider
) -> None:
    provider.faults["cus_1"] = charge_and_fail
    for order in range(1, 6):
        client.put(f"/orders/{order}/payment", json=CHARGE)
    harness_jobs.advance(0)
    let_a_day_pass(harness_session, provider)
    harness_jobs.drain()
    assert (get_state(harness_session), provider.count("cus_1")) == ("succeeded", 5)


def test_retries_outlast_the_key(client: TestClient, harness_jobs: Jobs, provider: MockProvider) -> None:
    provider.outages["cus_1"] = lambda: (503, {})
    client.put("/orders/1/payment", json=CHARGE)
    harness_jobs.advance(timedelta(hours=24).total_seconds())
    harness_jobs.assert_deferred(settle_payment)


def test_nothing_is_created_once_the_key_may_have_expired(
    client: TestClient, harness_jobs: Jobs, harness_session: Session, provider: MockProvider
) -> None:
    provider.faults["cus_1"] = lambda create: SERVER_ERROR
    client.put("/orders/1/payment", json=CHARGE)
    harness_jobs.advance(60)
    let_a_day_pass(harness_session, provider)
    harness_jobs.drain()
    harness_jobs.replay(settle_payment)
    harness_jobs.assert_dead(settle_payment, reason="permanent")
    assert provider.payments == []


def test_pending_payment_is_settled_by_its_webhook(
    client: TestClient, harness_jobs: Jobs, harness_session: Session, provider: MockProvider
) -> None:
    provider.faults["cus_1"] = lambda create: (200, create("pending"))
    client.put("/orders/1/payment", json=CHARGE)
    harness_jobs.advance(0)
    assert get_state(harness_session) == "due"
    provider.payments[0]["status"] = "succeeded"
    for secret, status in (("a guess", 401), ("for tests", 200)):
        body, headers = sign_event(provider.payments[0], secret)
        assert client.post("/hooks/provider", content=body, headers=headers).status_code == status
    harness_jobs.advance(0)
    assert (get_state(harness_session), provider.count("cus_1")) == ("succeeded", 1)


def test_paid_order_is_refunded_once(client: TestClient, harness_jobs: Jobs, provider: MockProvider) -> None:
    client.put("/orders/1/payment", json=CHARGE)
    assert client.put("/orders/1/refund").status_code == 409
    for _ in range(3):
        harness_jobs.drain()
        assert client.put("/orders/1/refund").status_code == 202
    assert provider.count(provider.payments[0]["id"]) == 1


def test_refund_that_fails_later_is_recorded(client: TestClient, harness_jobs: Jobs, provider: MockProvider) -> None:
    client.put("/orders/1/payment", json=CHARGE)
    harness_jobs.drain()
    client.put("/orders/1/refund")
    harness_jobs.drain()
    provider.payments[1]["status"] = "failed"
    body, headers = sign_event(provider.payments[1], "for tests")
    client.post("/hooks/provider", content=body, headers=headers)
    harness_jobs.drain()
    assert (client.put("/orders/1/refund").json(), len(provider.payments)) == ("failed", 2)


def test_two_sweeps_renew_once(harness_jobs: Jobs, harness_session: Session, provider: MockProvider) -> None:
    harness_session.add(Subscription(customer="cus_1", cents=900, renews_on=date.today() - timedelta(days=2)))
    harness_jobs.run(renew_subscriptions)
    harness_jobs.run(renew_subscriptions)
    harness_jobs.drain()
    assert provider.count("cus_1") == 1
    assert harness_session.scalar(select(Subscription.renews_on)) == date.today() + timedelta(days=28)
