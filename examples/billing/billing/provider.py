"""Call Stripe, which charges a PaymentIntent at most once, and never refunds more than it has charged."""

import os
from datetime import timedelta

import stripe

from billing.models import Payment
from harness import Permanent

#: How much older than its row a payment can be, because a restore lost the first row.
RESTORE_MARGIN = timedelta(days=7)
REJECTIONS = (stripe.CardError, stripe.InvalidRequestError)
UNCONFIRMED = "requires_confirmation"
STATES = {"succeeded": "succeeded", "failed": "failed", "canceled": "failed", "requires_payment_method": "failed"}
Found = stripe.PaymentIntent | stripe.Refund

stripe.enable_telemetry = False
client = stripe.StripeClient(
    os.environ.get("PROVIDER_KEY", "for-development"),
    base_addresses={"api": os.environ.get("PROVIDER_URL", "http://127.0.0.1:12111")},
    http_client=stripe.HTTPXClient(timeout=20),
    max_network_retries=0,
)


async def advance(payment: Payment) -> Found | None:
    """Create or confirm a payment that is due, but never both. Raise Permanent if Stripe rejects it."""
    found = await find(payment)
    if payment.state != "due":
        return found
    try:
        if found is None:
            return await create(payment)
        if payment.provider_id and found.status == UNCONFIRMED and found.amount == payment.cents:
            return await client.v1.payment_intents.confirm_async(found.id, {"off_session": True})
    except REJECTIONS as error:
        found = await find(payment)  # the card was declined, or an earlier request has got through
        if found is None or found.status == UNCONFIRMED:
            raise Permanent(f"Stripe rejected {payment.name}: {error}") from error
    return found


async def find(payment: Payment) -> Found | None:
    """Fetch a payment by its ID, or else by its name. This reads a list, because Stripe's search can lag."""
    intents, refunds = client.v1.payment_intents, client.v1.refunds
    if payment.provider_id:
        return await (refunds if payment.refund_of else intents).retrieve_async(payment.provider_id)
    since = int((payment.created_at - RESTORE_MARGIN).timestamp())
    page = await (
        refunds.list_async({"payment_intent": payment.refund_of, "limit": 100})
        if payment.refund_of
        else intents.list_async({"customer": payment.customer, "created": {"gte": since}, "limit": 100})
    )
    named = [each async for each in page.auto_paging_iter() if getattr(each.metadata, "name", None) == payment.name]
    # A request that arrives late can leave a spare intent, so prefer the one that was used.
    return min(named, key=lambda each: each.status in (UNCONFIRMED, "canceled"), default=None)


async def create(payment: Payment) -> Found:
    """Refund a payment in full, or create an intent, which moves no money until it is confirmed."""
    metadata = {"name": payment.name, "billing_payment": payment.name}
    if payment.refund_of:
        return await client.v1.refunds.create_async(
            {"payment_intent": payment.refund_of, "amount": payment.cents, "metadata": metadata}
        )
    return await client.v1.payment_intents.create_async(
        {
            "customer": payment.customer,
            "payment_method": await fetch_default_method(payment.customer),
            "amount": payment.cents,
            "currency": "usd",
            "metadata": metadata,
        }
    )


async def reopen(payment: Payment) -> None:
    """Give a declined intent the customer's current payment method, so that it can be confirmed again."""
    if (found := await find(payment)) and found.status not in ("succeeded", "processing"):
        method = await fetch_default_method(payment.customer)
        await client.v1.payment_intents.update_async(found.id, {"payment_method": method})


async def fetch_default_method(customer: str) -> str:
    settings = getattr(await client.v1.customers.retrieve_async(customer), "invoice_settings", None)
    if settings is None or not settings.default_payment_method:
        raise Permanent(f"Customer {customer} has no default payment method.")
    return str(settings.default_payment_method)
