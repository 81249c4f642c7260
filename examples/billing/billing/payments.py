"""Make each payment at the provider once, and request those of the subscriptions that are due."""

from datetime import timedelta

from sqlalchemy import func, select, update
from sqlalchemy.dialects.postgresql import insert
from sqlalchemy.ext.asyncio import AsyncSession
from tenacity import stop_after_delay

from billing import provider
from billing.app import harness
from billing.models import Payment, Subscription
from harness import Job, Permanent, Policy, backoff

FOR_A_DAY = Policy(stop=stop_after_delay(timedelta(days=1)), wait=backoff(base=5, cap=1800), reason="outlast an outage")
BATCH = 1000
IS_DUE = Subscription.renews_on <= func.current_date()
IS_UNSENT = Subscription.sent_for.is_distinct_from(Subscription.renews_on)


async def request_payment(
    session: AsyncSession, name: str, customer: str, cents: int, refund_of: str | None = None
) -> None:
    """Decide on a payment in the caller's transaction, unless one with this name exists."""
    row = insert(Payment).values(name=name, customer=customer, cents=cents, refund_of=refund_of)
    if await session.scalar(row.on_conflict_do_nothing().returning(Payment.name)):
        await harness.enqueue(session, settle_payment, name=name)


@harness.job(policy=FOR_A_DAY, permanent=provider.REJECTIONS)
async def settle_payment(session: AsyncSession, job: Job, name: str | None = None) -> None:
    """Take a payment's next step, and record its state. It is safe to run this at any time, however often."""
    if name is None:  # a webhook for a payment that is not ours
        return
    payment = await session.get(Payment, name, with_for_update=True)
    if payment is None:
        raise Permanent(f"Stripe reports the payment {name}, which has no row.")
    try:
        found = await provider.advance(payment)
    except Permanent:
        payment.state = "failed"
        await job.checkpoint(None)  # commits the state, and the dead letter keeps the reason
        raise
    if found is None:
        return
    if found.amount != payment.cents:
        raise Permanent(f"{name} is for {payment.cents} cents, but {found.id} has that name and is for {found.amount}.")
    if found.status != provider.UNCONFIRMED:
        payment.state = provider.STATES.get(str(found.status), "due")
    elif payment.provider_id is None:
        await harness.enqueue(session, settle_payment, name=name)  # runs once the ID is committed
    payment.provider_id = found.id


@harness.job
async def check_pending_payments(session: AsyncSession) -> None:
    """Read each pending payment again, in case its webhook was lost."""
    pending = select(Payment.name).where(Payment.state == "due", Payment.provider_id.is_not(None))
    await harness.enqueue_many(session, [settle_payment.s(name=name) for name in await session.scalars(pending)])


@harness.job
async def renew_subscriptions(session: AsyncSession, after: int = 0) -> None:
    """Mark the subscriptions that are due, and send a job for each."""
    unsent = select(Subscription.id).where(IS_DUE, IS_UNSENT, Subscription.id > after).order_by(Subscription.id)
    ids = (await session.scalars(unsent.limit(BATCH).with_for_update(skip_locked=True))).all()
    await session.execute(update(Subscription).where(Subscription.id.in_(ids)).values(sent_for=Subscription.renews_on))
    await harness.enqueue_many(session, [renew.s(id=id) for id in ids])
    if len(ids) == BATCH:
        await harness.enqueue(session, renew_subscriptions, after=ids[-1])


@harness.job
async def renew(session: AsyncSession, id: int) -> None:
    """Request one period's payment. A failure keeps the mark, so no later sweep sends this row again."""
    await session.execute(update(Subscription).where(Subscription.id == id).values(sent_for=None))  # locks the row
    if row := await session.scalar(select(Subscription).where(IS_DUE, Subscription.id == id)):
        await request_payment(session, f"renewal-{id}-{row.renews_on}", row.customer, row.cents)
        row.renews_on += timedelta(days=30)
