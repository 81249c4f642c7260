"""Make each payment at the provider once."""

from datetime import timedelta

from sqlalchemy import func, select
from sqlalchemy.dialects.postgresql import insert
from sqlalchemy.ext.asyncio import AsyncSession
from tenacity import stop_after_delay

from billing import provider
from billing.app import harness
from billing.models import Payment
from harness import NotReady, Permanent, Policy, backoff

#: The provider remembers an idempotency key for 24 hours. One hour is the margin.
MAX_AGE = timedelta(hours=23)
FOR_A_DAY = Policy(
    stop=stop_after_delay(timedelta(hours=25)),
    wait=backoff(base=5, cap=1800),
    not_ready_deadline=timedelta(days=5).total_seconds(),
    reason="retry for as long as the provider remembers the key",
)


async def request_payment(
    session: AsyncSession, name: str, customer: str, cents: int, refund_of: str | None = None
) -> None:
    """Decide on a payment in the caller's transaction, unless one with this name exists."""
    row = insert(Payment).values(name=name, customer=customer, cents=cents, refund_of=refund_of)
    if await session.scalar(row.on_conflict_do_nothing().returning(Payment.name)):
        await harness.enqueue(session, settle_payment, name=name)


@harness.job(policy=FOR_A_DAY)
async def settle_payment(session: AsyncSession, name: str) -> None:
    """Record a payment's latest result. It is safe to run this at any time, however often."""
    payment = await session.get(Payment, name, with_for_update=True)
    if payment is None:
        return
    result = await provider.find(payment)
    if result is None:
        if payment.state != "due":
            return
        if not await session.scalar(select(func.clock_timestamp() < payment.created_at + MAX_AGE)):
            raise Permanent(f"{name} was not found, and its key may have expired. Ask the provider.")
        result = await provider.create(payment)
    if result.status == "pending":
        raise NotReady(f"{name} is pending at the provider")
    payment.state, payment.provider_id = result.status, result.id
