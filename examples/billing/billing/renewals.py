"""Renew the subscriptions that are due."""

from datetime import timedelta

from sqlalchemy import func, select
from sqlalchemy.ext.asyncio import AsyncSession

from billing.app import harness
from billing.models import Subscription
from billing.payments import request_payment


@harness.job
async def renew_subscriptions(session: AsyncSession) -> None:
    """Request one period's payment for up to 1,000 subscriptions. The next sweep takes the rest."""
    due = select(Subscription).where(Subscription.renews_on <= func.current_date())
    for each in await session.scalars(due.limit(1000).with_for_update(skip_locked=True)):
        await request_payment(session, f"renewal-{each.id}-{each.renews_on}", each.customer, each.cents)
        each.renews_on += timedelta(days=30)
