"""The ledger's tables. They have no unique constraint on the delivery, so a repeated write would show."""

from datetime import datetime

from sqlalchemy import Engine, ForeignKey, func
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column


class Base(DeclarativeBase):
    """The project's models."""


class Account(Base):
    """A repository and its event count."""

    __tablename__ = "accounts"

    repository: Mapped[str] = mapped_column(primary_key=True)
    activities: Mapped[int] = mapped_column(default=0)


class Entry(Base):
    """One booked event."""

    __tablename__ = "entries"

    id: Mapped[int] = mapped_column(primary_key=True)
    delivery_id: Mapped[str]
    repository: Mapped[str] = mapped_column(ForeignKey(Account.repository))
    event: Mapped[str]
    action: Mapped[str | None]
    actor: Mapped[str]
    booked_at: Mapped[datetime] = mapped_column(server_default=func.now())


def create_tables(engine: Engine) -> None:
    """Create any missing tables."""
    Base.metadata.create_all(engine)


def open_account(session: Session, repository: str) -> None:
    """Open an account for `repository`. Idempotent."""
    session.merge(Account(repository=repository))
