"""The endpoints, and the provider's webhook. Add your own authentication."""

from collections.abc import AsyncIterator
from typing import Annotated

from fastapi import Depends, FastAPI, HTTPException
from pydantic import BaseModel, Field
from sqlalchemy.ext.asyncio import AsyncSession

from billing.app import SessionLocal
from billing.models import Payment
from billing.payments import request_payment
from billing.webhooks import hooks

api = FastAPI()
api.mount("/hooks", hooks)


async def get_session() -> AsyncIterator[AsyncSession]:
    async with SessionLocal() as session:
        yield session


Session = Annotated[AsyncSession, Depends(get_session)]


class Charge(BaseModel):
    customer: str = Field(pattern=r"^[\w-]{1,100}$")
    cents: int = Field(gt=0, lt=10**8)


@api.put("/orders/{order_id}/payment", status_code=202)
async def pay(order_id: int, charge: Charge, session: Session) -> str:
    """Charge an order, and return the payment's state. A repeated request charges nothing."""
    await request_payment(session, f"order-{order_id}", charge.customer, charge.cents)
    payment = await session.get_one(Payment, f"order-{order_id}")
    if (payment.customer, payment.cents) != (charge.customer, charge.cents):
        raise HTTPException(409, "This order already has a different payment.")
    await session.commit()
    return payment.state


@api.put("/orders/{order_id}/refund", status_code=202)
async def refund(order_id: int, session: Session) -> str:
    """Refund an order in full, once, and return the refund's state."""
    paid = await session.get(Payment, f"order-{order_id}")
    if paid is None or paid.state != "succeeded":
        raise HTTPException(409, "This order has not been paid.")
    await request_payment(session, f"refund-{paid.name}", paid.customer, paid.cents, refund_of=paid.provider_id)
    await session.commit()
    return (await session.get_one(Payment, f"refund-{paid.name}")).state
