"""The endpoints, and the provider's webhook. Add your own authentication."""

from fastapi import FastAPI, HTTPException, Path
from pydantic import BaseModel, Field

from billing import provider
from billing.app import SessionLocal, harness
from billing.models import Payment
from billing.payments import request_payment, settle_payment
from billing.webhooks import hooks
from harness import Permanent

api = FastAPI()
api.mount("/hooks", hooks)


class Charge(BaseModel):
    customer: str = Field(pattern=r"^[\w-]{1,100}$")
    cents: int = Field(gt=0, lt=10**8)


@api.put("/orders/{order_id}/payment", status_code=202)
async def pay(order_id: int, charge: Charge) -> str:
    """Charge an order, and return the payment's state. A repeated request charges nothing."""
    async with SessionLocal.begin() as session:
        await request_payment(session, f"order-{order_id}", charge.customer, charge.cents)
        payment = await session.get_one(Payment, f"order-{order_id}")
        if (payment.customer, payment.cents) != (charge.customer, charge.cents):
            raise HTTPException(409, "This order already has a different payment.")
        return payment.state


@api.put("/orders/{order_id}/payment/retries/{number}", status_code=202)
async def retry(order_id: int, number: int) -> str:
    return await retry_charge(number, f"order-{order_id}")


@api.put("/payments/{name}/retries/{number}", status_code=202)
async def retry_charge(number: int, name: str = Path(pattern=r"^[\w-]+$")) -> str:
    """Try a failed charge again, such as a renewal, once for each number. Return its state."""
    async with SessionLocal.begin() as session:
        payment = await session.get(Payment, name, with_for_update=True)
        if payment is None or payment.refund_of:
            raise HTTPException(404, f"There is no charge named {name}.")
        job = await harness.enqueue(session, settle_payment.s(payment.name), job_id=f"{payment.name}-retry-{number}")
        if job.is_new and payment.state == "failed":
            try:
                await provider.reopen(payment)
            except (Permanent, *provider.REJECTIONS) as error:
                raise HTTPException(409, str(error)) from error
            payment.state = "due"
        return payment.state


@api.put("/orders/{order_id}/refund", status_code=202)
async def refund(order_id: int) -> str:
    """Refund an order in full, once, and return the refund's state."""
    async with SessionLocal.begin() as session:
        paid = await session.get(Payment, f"order-{order_id}")
        if paid is None or paid.state != "succeeded":
            raise HTTPException(409, "This order has not been paid.")
        await request_payment(session, f"refund-{paid.name}", paid.customer, paid.cents, refund_of=paid.provider_id)
        return (await session.get_one(Payment, f"refund-{paid.name}")).state
