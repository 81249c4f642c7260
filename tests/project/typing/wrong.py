"""Wrong uses. Each line marked `# error` is one for both mypy and pyright; no other line is."""

from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from harness import Enqueued, Harness
from tests.project.typing.right import anything, app, bound, credit, harness, named, ordered, orders, plain, with_job


def send(session: Session) -> None:
    credit.delay()  # error
    credit.delay("7")  # error
    credit.delay(7, pionts=50)  # error
    credit.delay(7, 1, "x")  # error
    named.delay(account="7")  # error
    named.delay(7, 8)  # error
    bound.delay(account=None)  # error
    ordered.delay({"id": 1})  # error
    with_job.delay(acount=7)  # error
    plain.delay()  # error
    anything.delay(7)  # error
    anything.delay({}, n="x")  # error
    credit(session)  # error
    credit(session, "7")  # error
    text: str = credit(session, 7)  # error
    credit.s("7")  # error
    named.si()  # error
    orders.delay(1)  # error
    orders.delay([])  # error
    orders(session, [])  # error
    print(text)


def enqueue(session: Session) -> None:
    harness.enqueue(session, credit)  # error
    harness.enqueue(session, credit, account="7")  # error
    harness.enqueue(session, named, 7, 8)  # error
    harness.enqueue(session, bound, account=7, points=1)  # error
    harness.enqueue(session, plain, nothing=1)  # error
    harness.enqueue("session", credit, account=7)  # error
    harness.enqueue(session, orders, {"id": 1})  # error
    harness.enqueue(session, credit.s(account="7"), job_id="order-4711")  # error
    harness.enqueue(session, credit.s(7), delay="soon")  # error
    harness.enqueue(session, credit.s(7), prio=3)  # error
    harness.enqueue(session, credit.s(7), 7)  # error
    harness.enqueue_many(session, credit)  # error
    print(harness.enqueue(credit.s(7)).jobid)  # error


async def enqueue_async(session: AsyncSession) -> None:
    await harness.enqueue(session, credit, account="7")  # error
    forgotten: Enqueued = harness.enqueue(session, credit, account=7)  # error
    print(forgotten)


harness.job(atomic="no")  # error
harness.job(consumer=7)  # error
harness.job(remember="for ever")  # error
harness.job(validate="no")  # error
harness.job(policy="slow")  # error
harness.job(permanent="KeyError")  # error
harness.job(retry=3)  # error
harness.job(time_limit="30")  # error
harness.job(soft_time_limit="30")  # error
harness.job(effects="extrenal")  # error
harness.job(claim_margin="5")  # error
harness.job(unknown=[7])  # error
harness.job(can_replay=True)  # error
harness.job(max_replays=1.5)  # error
harness.job(max_age="7d")  # error
harness.job(on_expired="ignore")  # error
harness.job(on_conflict="ignore")  # error
harness.job(on_dead="stop")  # error
harness.job(max_in_flight="2")  # error
harness.job(lock=True)  # error
harness.job(defer_commits="yes")  # error
harness.job(send_on_commit="yes")  # error
harness.job(inject_into_call="yes")  # error
harness.job(together="5")  # error
harness.job(status="yes")  # error
harness.job(unique=True)  # error
harness.job(limits=["mail"])  # error
harness.job(bind=True, atomic="no")  # error

Harness(app, trak=["*"])  # error
Harness(app, harness_track=["*"])  # error
Harness(app, track="*")  # error
Harness(app, history=7)  # error
Harness(app, lease=None)  # error
Harness(app, pool_size=1.5)  # error
Harness(app, policies={"mail": 3})  # error
