"""Wrong uses of async jobs. Each line marked `# error` is one for both mypy and pyright; no other line is."""

from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session
from sqlmodel.ext.asyncio.session import AsyncSession as ModelAsyncSession

from harness import Incoming
from tests.project.typing import right_async as jobs
from tests.project.typing.right import Order, harness


def send() -> None:
    jobs.charge.delay()  # error
    jobs.charge.delay("7")  # error
    jobs.charge.delay(7, cnets=50)  # error
    jobs.refund.delay(7, 8)  # error
    jobs.bound_async.delay(account=None)  # error
    jobs.notify.delay()  # error
    jobs.notify.delay("7")  # error
    jobs.export.delay("7")  # error
    jobs.charges.delay([Order(id=1)])  # error
    jobs.no_arguments.delay(7)  # error
    jobs.anything_async.delay({}, n="x")  # error
    jobs.own.delay("7")  # error
    jobs.model.delay("7")  # error
    jobs.model_with_job.delay()  # error
    jobs.model_batch.delay(1)  # error
    jobs.model_async.delay(acount=7)  # error
    jobs.model_async_with_job.delay("7")  # error
    jobs.model_async_batch.delay(1)  # error
    jobs.batch_alone.delay(1)  # error
    jobs.charge.s("7")  # error
    jobs.refund.si()  # error
    jobs.notify.s()  # error
    jobs.charges.s(1)  # error
    jobs.model.si("7")  # error
    jobs.model_async.s("7")  # error
    jobs.model_async_with_job.si(7, 8)  # error


async def call(session: AsyncSession) -> None:
    text: str = await jobs.charge(session, 7)  # error
    number: int = jobs.charge(session, 7)  # error
    await jobs.charge(session, "7")  # error
    print(text, number)


async def enqueue(session: AsyncSession, model_session: ModelAsyncSession, synchronous: Session) -> None:
    await harness.enqueue(session, jobs.charge)  # error
    await harness.enqueue(session, jobs.charge, account="7")  # error
    await harness.enqueue(session, jobs.refund, 7, 8)  # error
    await harness.enqueue(session, jobs.notify)  # error
    await harness.enqueue(session, jobs.charges, {"id": 1})  # error
    await harness.enqueue(session, jobs.charge.s(7), delay="soon")  # error
    await harness.enqueue(model_session, jobs.model_async, "7")  # error
    await harness.enqueue(model_session, jobs.model_async_with_job)  # error
    await harness.enqueue(model_session, jobs.model_async_batch, 1)  # error
    await harness.enqueue(synchronous, jobs.charge, 7)  # error
    harness.enqueue(synchronous, jobs.model, "7")  # error


async def forget_await(session: AsyncSession, model_session: ModelAsyncSession) -> None:
    harness.enqueue(session, jobs.charge, 7)  # error
    harness.enqueue(session, jobs.charge.s(7), job_id="order-1")  # error
    harness.enqueue(session, jobs.charge, 7, job_id="order-1")  # error
    harness.enqueue(session, jobs.charges, Order(id=1))  # error
    harness.enqueue(model_session, jobs.model_async_with_job, 7)  # error
    harness.enqueue_many(session, [jobs.charge.s(7)])  # error
    harness.receive(session, jobs.charge, Incoming(id="a", arguments={}))  # error
    harness.once(session, "step")  # error
