"""Jobs of `shop` whose work is in the jobs that they send, and jobs that lose a row or a call."""

from contextlib import suppress

import shop
from shop import SessionLocal, cache, credit, get_status, harness, set_status
from sqlalchemy import select
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from harness import Permanent


@harness.job
def sends(account: int, cents: int, task: str) -> None:
    shop.app.tasks[task].delay(account, cents)


@harness.job
def sends_two_kinds(session: Session, account: int, cents: int) -> None:
    harness.enqueue_many(session, [mails_if_paid.s(account, each) for each in (0, cents, cents)])


@harness.job(together=10)
def mails_if_paid(session: Session, account: int, cents: int) -> None:
    get_status(session, account)
    if cents:
        credit(session, account, cents)
        cache.incr(f"calls:{account}")


@harness.job
def sends_two(session: Session, account: int, cents: int, task: str) -> None:
    harness.enqueue_many(session, [shop.app.tasks[task].s(account, cents) for _ in range(2)])


@harness.job
def pays_without_a_lock(session: Session, account: int, cents: int) -> None:
    if not session.scalar(select(shop.Entry.id).where(shop.Entry.account == account)):
        session.add(shop.Entry(account=account, cents=cents))
        credit(session, account, cents)


@harness.job
def is_refused(account: int, cents: int) -> None:
    raise Permanent("the account is closed")


@harness.job
def marks(session: Session, account: int, cents: int) -> None:
    unsent = select(shop.Account.id).where(shop.Account.id == account, shop.Account.status == "pending")
    if session.scalar(unsent.with_for_update(skip_locked=True)):
        set_status(session, account, "sent")
        harness.enqueue(session, stays_due, account=account, cents=cents)


@harness.job
def stays_due(session: Session, account: int, cents: int) -> None:
    set_status(session, account, "pending")
    credit(session, account, cents)


@harness.job
def leaves_a_failed_row(session: Session) -> None:
    for account in session.scalars(select(shop.Account.id).where(shop.Account.status == "due")).all():
        with suppress(DBAPIError), session.begin_nested():
            credit(session, account, 500)
            set_status(session, account, "paid")


@harness.job(atomic=False)
def calls_after_its_flag(account: int, cents: int) -> None:
    with SessionLocal() as session:
        if get_status(session, account) == "pending":
            set_status(session, account, "sent")
            session.commit()
            cache.incr(f"calls:{account}")


@harness.job
def sends_the_call(session: Session, account: int, cents: int) -> None:
    if get_status(session, account) == "pending":
        set_status(session, account, "sent")
        harness.enqueue(session, calls_with_a_key, account=account)


@harness.job
def calls_with_a_key(account: int) -> None:
    cache.set(f"calls:{account}", 1)
