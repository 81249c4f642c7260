"""Task base classes that set a tenant, and a model that records it."""

import contextlib
from contextvars import ContextVar

from celery import Task
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from harness import JobTask

TENANT = ContextVar("tenant", default="default")


class Model(DeclarativeBase):
    pass


class Note(Model):
    __tablename__ = "notes"
    key: Mapped[str] = mapped_column(primary_key=True)
    tenant: Mapped[str] = mapped_column(default=lambda: TENANT.get())


@contextlib.contextmanager
def as_tenant(tenant):
    token = TENANT.set(tenant)
    try:
        yield
    finally:
        TENANT.reset(token)


class TenantTask(Task):
    typing = False

    def __call__(self, *args, **kwargs):
        with as_tenant(kwargs.pop("tenant", "missing")):
            return super().__call__(*args, **kwargs)


class TenantFirst(TenantTask, JobTask):
    pass


def add_note(session: Session, key: str):
    session.add(Note(key=key))
