"""Correct usage of async jobs and of subclasses of the sessions, which both type checkers must accept."""

from typing import Annotated, Any, assert_type

import sqlmodel
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession, async_scoped_session
from sqlalchemy.orm import Session
from sqlmodel.ext.asyncio.session import AsyncSession as ModelAsyncSession

from harness import Batch, Enqueued, Incoming, Job, JobTask, Received
from tests.project.typing.right import Order, credit, harness


class OwnSession(AsyncSession): ...


@harness.job
async def charge(session: AsyncSession, account: int, cents: int = 1, *, note: str = "") -> int:
    return account + cents


@harness.job(name="typed.refund")
async def refund(session: AsyncSession, job: Job, account: int) -> str:
    await job.checkpoint({"account": account})
    await job.progress(1, 2)
    job.progress(2, 2)
    await job.commit()
    return job.id


@harness.job(bind=True)
async def bound_async(self: JobTask, session: AsyncSession, account: int) -> int:
    return account


@harness.job(atomic=False)
async def notify(account: int) -> None: ...


@harness.job(atomic=False)
async def export(job: Job, account: int) -> None:
    await job.checkpoint(account)


@harness.job
async def charges(session: AsyncSession, several: Batch[Order]) -> None: ...


@harness.job
async def no_arguments(session: AsyncSession) -> None: ...


@harness.job
async def anything_async(session: AsyncSession, payload: dict[str, Any], n: int = 1) -> None: ...


@harness.job
async def late_async(account: int, session: AsyncSession) -> None: ...


@harness.job
async def third_async(account: int, job: Job, session: ModelAsyncSession) -> None: ...


@harness.job
async def own(session: Annotated[OwnSession, "primary"], account: int) -> None: ...


@harness.job
def model(session: sqlmodel.Session, account: int) -> None: ...


@harness.job
def model_with_job(session: sqlmodel.Session, job: Job, account: int) -> None:
    job.checkpoint(account)
    job.progress(1)
    job.commit()


@harness.job
def model_batch(session: sqlmodel.Session, several: Batch[Order]) -> None: ...


@harness.job
async def model_async(session: ModelAsyncSession, account: int) -> None: ...


@harness.job
async def model_async_with_job(session: ModelAsyncSession, job: Job, account: int) -> None: ...


@harness.job
async def model_async_batch(session: ModelAsyncSession, several: Batch[Order]) -> None: ...


@harness.job
async def batch_alone(several: Batch[Order]) -> None: ...


def send() -> None:
    charge.delay(7, 50, note="x")
    charge.apply_async(kwargs={"account": 7}, task_id="order-1")
    refund.delay(account=7)
    bound_async.delay(7)
    notify.delay(7)
    export.delay(account=7)
    charges.delay(Order(id=1))
    no_arguments.delay()
    anything_async.delay({"a": 1}, n=2)
    late_async.delay(account=7)
    third_async.delay(7)
    own.delay(7)
    model.delay(7)
    model_with_job.delay(7)
    model_batch.delay(Order(id=1))
    model_async.delay(7)
    model_async_with_job.delay(7)
    model_async_batch.delay(Order(id=1))
    batch_alone.delay(Order(id=1))
    print(charge.s(7, note="x"), refund.si(account=7), notify.s(7), export.si(7), charges.s(Order(id=1)))
    print(model.s(7), model_with_job.si(7), model_async.si(7), model_async_with_job.s(account=7))
    print(model_batch.si(Order(id=1)), model_async_batch.s(Order(id=1)), batch_alone.s(Order(id=1)))


async def call(session: AsyncSession) -> None:
    assert_type(await charge(session, 7), int)
    assert_type(await bound_async(session, 7), int)


def enqueue(session: Session, model_session: sqlmodel.Session) -> None:
    assert_type(harness.enqueue(session, charge, 7), Enqueued)
    assert_type(harness.enqueue(model_session, model, account=7), Enqueued)
    assert_type(harness.once(model_session, "step"), bool)
    assert_type(harness.receive(model_session, model, Incoming(id="a", arguments={})), Received)
    harness.enqueue(model_session, model_with_job, 7)
    harness.enqueue(model_session, model_batch, Order(id=1))
    harness.enqueue(session, batch_alone, Order(id=1))
    harness.enqueue(session, late_async, account=7)


async def enqueue_async(session: AsyncSession, model_session: ModelAsyncSession, connection: AsyncConnection) -> None:
    assert_type(await harness.enqueue(session, charge, 7, note="x"), Enqueued)
    assert_type(await harness.enqueue(model_session, model_async, account=7), Enqueued)
    assert_type(await harness.enqueue(connection, charge.s(7), job_id="order-1"), Enqueued)
    assert_type(await harness.enqueue_many(model_session, [charge.s(7)]), list[Enqueued])
    await harness.enqueue(session, charge, account=7, job_id="order-1")
    await harness.enqueue(session, credit, 7)
    await harness.enqueue(session, refund, 7)
    await harness.enqueue(session, bound_async, 7)
    await harness.enqueue(session, notify, 7)
    await harness.enqueue(session, export, 7)
    await harness.enqueue(session, charges, Order(id=1))
    await harness.enqueue(session, no_arguments)
    await harness.enqueue(session, anything_async, {"a": 1})
    await harness.enqueue(session, late_async, account=7)
    await harness.enqueue(session, third_async, account=7)
    await harness.enqueue(session, own, 7)
    await harness.enqueue(session, batch_alone, Order(id=1))
    await harness.enqueue(model_session, model_async_with_job, 7)
    await harness.enqueue(model_session, model_async_batch, Order(id=1))


async def step(session: ModelAsyncSession, scoped: async_scoped_session[AsyncSession]) -> None:
    assert_type(await harness.once(session, "step"), bool)
    assert_type(await harness.once(scoped, "step", job_id="order-1"), bool)
    assert_type(await harness.receive(session, charge, Incoming(id="a", arguments={})), Received)
    with harness.sending(session):
        charge.delay(7)


@harness.job
async def omits_session(session: AsyncSession) -> bool:
    one: Enqueued = await harness.enqueue(charge.s(7))
    many: list[Enqueued] = await harness.enqueue_many([charge.s(7)])
    await harness.enqueue(charge, account=7)
    print(one, many)
    return await harness.once("step")
