"""The faults, in the order in which a service meets them. Each has its own customer."""

import threading
import time
from collections.abc import Callable
from typing import NamedTuple

from sqlalchemy import text

from examples.billing.tests.mock_provider import SERVER_ERROR, Json, Response
from examples.billing_demo.services import PATIENCE, Service
from examples.billing_demo.timing import CLIENT_TIMEOUT
from harness.dev.process import ProcessTree

Create = Callable[[str], Json]
#: Each fault, and the payments that the provider should count. One of 0 or 1 is right if a person must decide.
FAULTS = {
    "before": ("Worker killed before its call", {1}),
    "during": ("Worker killed during its call", {1}),
    "after": ("Worker killed after its call", {1}),
    "timeout": ("Timeout", {1}),
    "decline": ("Decline", {0}),
    "renewal": ("Renewal, with two beats", {1}),
    "refund": ("Refund, whose response is lost", {1}),
    "charged": ("Repeated 500, although it was charged", {1}),
    "uncharged": ("Repeated 500, and it was not charged", {0, 1}),
    "late": ("500 that is completed after the key expired", {1}),
    "outage": ("Outage, and a replay after the key expired", {1}),
    "resend": ("Resend after pruning", {1}),
}
_ORDERS = {customer: order for order, customer in enumerate(FAULTS)}
#: Holds up the statement that records one payment, for as long as the demo has advisory lock 1.
_DELAY_RECORD = f"""
CREATE FUNCTION delay() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_advisory_xact_lock(1); RETURN NEW; END';
CREATE TRIGGER delay BEFORE UPDATE OF state ON payments FOR EACH ROW
WHEN (NEW.name = 'order-{_ORDERS["after"]}') EXECUTE FUNCTION delay()
"""


class Result(NamedTuple):
    """What the provider has counted for one fault, and whether the service has left it to a person."""

    payments: int
    needs_person: bool


def play(service: Service) -> dict[str, Result]:
    """Take a service through every fault."""
    service.start()
    _kill_worker(service, service.start_worker())
    charge = _fail_briefly(service)
    _fail_for_a_day(service)
    service.let_pass(40)  # a job that receives the provider's webhooks keeps its fences for 30 days
    service.resend(_name("resend"))
    _pay(service, "resend")
    _wait_until_settled(service)
    left = service.list_due() & service.list_failed()
    owners = {customer: charge if customer == "refund" else customer for customer in FAULTS}
    return {each: Result(service.provider.count(owner), _name(each) in left) for each, owner in owners.items()}


def _name(customer: str) -> str:
    return f"order-{_ORDERS[customer]}"


def _pay(service: Service, *customers: str) -> None:
    for customer in customers:
        service.pay(_ORDERS[customer], customer)


def _wait_until_settled(service: Service) -> None:
    service.wait(lambda: service.list_due() <= service.list_failed(), "every payment to end or fail")


def _kill_worker(service: Service, worker: ProcessTree) -> None:
    """Kill the whole worker while it has one payment at each point."""
    provider = service.provider
    killed, knocked, began = threading.Event(), threading.Event(), threading.Event()

    def never_arrive() -> Response:
        knocked.set()
        killed.wait(PATIENCE)
        return None

    def outlast_the_worker(create: Create) -> Response:
        began.set()
        killed.wait(PATIENCE)
        provider.conflicts.clear()
        provider.conflicts.wait(PATIENCE)  # until the next attempt has met this one
        return 200, create("succeeded")

    provider.outages["before"] = never_arrive
    provider.faults["during"] = outlast_the_worker
    service.sql(_DELAY_RECORD)
    with service.engine.connect() as holder:
        holder.execute(text("SELECT pg_advisory_lock(1)"))
        _pay(service, "after")
        waiting = "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'advisory'"
        service.wait(lambda: service.sql(waiting), "a payment to be recorded")
        _pay(service, "before", "during")
        service.wait(lambda: knocked.is_set() and began.is_set(), "two calls")
        worker.kill_all()
        del provider.outages["before"]
        killed.set()
        holder.execute(text("SELECT pg_advisory_unlock(1)"))
    service.start_worker()
    _wait_until_settled(service)


def _fail_briefly(service: Service) -> str:
    """Play the faults that end by themselves, and return the ID of the charge that is refunded."""

    def answer_late(create: Create) -> Response:
        payment = create("succeeded")
        time.sleep(CLIENT_TIMEOUT + 0.5)
        return 200, payment

    def lose_response(create: Create) -> Response:
        create("succeeded")
        return None

    service.provider.faults |= {"timeout": answer_late, "decline": lambda create: (402, create("failed"))}
    _pay(service, "timeout", "decline", "refund", "resend")
    beats = [service.start_beat(name) for name in "ab"]
    service.wait(lambda: service.count_sending_beats() == len(beats), "both beats")
    service.sql("INSERT INTO subscriptions (customer, cents, renews_on) VALUES ('renewal', 900, current_date)")
    service.wait(lambda: service.sql("SELECT 1 FROM payments WHERE customer = 'renewal'"), "the sweep")
    _wait_until_settled(service)
    [charge] = service.sql("SELECT provider_id FROM payments WHERE name = :name", name=_name("refund"))
    service.provider.faults[charge] = lose_response
    service.refund(_ORDERS["refund"])
    _wait_until_settled(service)
    for beat in beats:
        beat.kill_all()
    return str(charge)


def _fail_for_a_day(service: Service) -> None:
    """Play the faults that outlast the provider's memory of a key. An operator then replays whatever has failed."""
    provider = service.provider
    unfinished: list[Create] = []

    def charge_and_fail(create: Create) -> Response:
        create("succeeded")
        return SERVER_ERROR

    def finish_later(create: Create) -> Response:
        unfinished.append(create)
        return SERVER_ERROR

    def go_down(create: Create) -> Response:
        create("succeeded")
        provider.outages["outage"] = lambda: (503, {})
        return None

    provider.faults |= {"charged": charge_and_fail, "late": finish_later, "outage": go_down}
    provider.faults["uncharged"] = lambda _: SERVER_ERROR
    _pay(service, "charged", "uncharged", "late", "outage")
    service.wait(lambda: not provider.faults, "the first attempts")
    service.wait_for_first_day()
    service.let_pass(2)
    _wait_until_settled(service)
    provider.outages.clear()
    service.replay()
    _wait_until_settled(service)
    service.report(unfinished[0]("succeeded"))
    service.wait(lambda: _name("late") not in service.list_due(), "the webhook")
