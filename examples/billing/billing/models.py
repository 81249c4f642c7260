"""The service's tables."""

from datetime import date, datetime

from sqlalchemy import DateTime, func
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column


class Base(DeclarativeBase):
    pass


class Payment(Base):
    """A charge or a refund. Its `state` is due, succeeded or failed. Keep the row for good."""

    __tablename__ = "payments"
    name: Mapped[str] = mapped_column(primary_key=True)
    customer: Mapped[str]
    cents: Mapped[int]
    #: For a refund, the ID of the PaymentIntent.
    refund_of: Mapped[str | None]
    state: Mapped[str] = mapped_column(server_default="due")
    provider_id: Mapped[str | None]
    created_at: Mapped[datetime] = mapped_column(DateTime(timezone=True), server_default=func.now())


class Subscription(Base):
    __tablename__ = "subscriptions"
    id: Mapped[int] = mapped_column(primary_key=True)
    customer: Mapped[str]
    cents: Mapped[int]
    renews_on: Mapped[date] = mapped_column(index=True)
    sent_for: Mapped[date | None]  # the period for which a sweep has sent its job
