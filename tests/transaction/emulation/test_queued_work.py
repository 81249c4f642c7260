"""A session's commit listeners get the work that was queued for them, once, and none that was rolled back."""

import logging
from collections import deque
from contextlib import suppress
from uuid import uuid4

import pytest
from sqlalchemy import event, orm

from harness import Job, TransactionRefused
from tests.transaction.emulation.shop import Note, Shop, make_shop, url

__all__ = ["make_shop", "url"]


def apply(shop, body):
    """Run `body(session, job)` as a default job."""

    def run(session: orm.Session, job: Job):
        body(session, job)

    shop.harness.job(name=uuid4().hex, shared=False)(run).apply(throw=True)


def drain_after_commit(shop):
    event.listen(shop.Session, "after_commit", lambda session: shop.seen.extend(session.info.pop("mails", [])))


@pytest.mark.parametrize("has_checkpoint", [False, True])
@pytest.mark.parametrize("how", ["listener", "list", "value", "scoped"])
def test_work_without_a_later_statement_is_done(make_shop, how, has_checkpoint):
    shop = make_shop()
    drain_after_commit(shop)

    def body(session, job):
        if has_checkpoint:
            session.add(Note(text="a"))
            session.info["mails"] = ["first"]
            job.checkpoint(1)
        if how == "listener":
            event.listen(session, "after_commit", lambda _: shop.seen.append("last"))
        else:
            (shop.scoped if how == "scoped" else session).info["mails"] = ("last",) if how == "value" else ["last"]

    apply(shop, body)
    assert shop.take_notes() == (["a", "first", "last"] if has_checkpoint else ["last"])


def test_work_on_the_scoped_session_of_a_job_without_a_session_is_done(make_shop):
    shop = make_shop()
    drain_after_commit(shop)
    shop.apply(lambda shop: shop.scoped.info.update(mails=["last"]), defer_commits=False)
    assert shop.seen == ["last"]


def test_listener_is_not_called_again_after_the_last_checkpoint(make_shop):
    shop = make_shop()

    def body(session, job):
        event.listen(session, "after_commit", lambda _: shop.seen.append("called"))
        session.info["tenant"] = "acme"
        job.checkpoint(1)

    apply(shop, body)
    assert shop.seen == ["called"]


def test_work_that_the_handler_never_commits_is_not_done(make_shop):
    shop = make_shop()
    drain_after_commit(shop)
    shop.apply(lambda shop: shop.scoped.info.update(mails=["last"]))
    assert shop.seen == []


QUEUES = {
    "list": lambda info: info.setdefault("mails", []),
    "deque": lambda info: info.setdefault("mails", deque()),
    "nested": lambda info: info.setdefault("mails", {}).setdefault("orders", []),
}


@pytest.mark.parametrize("outcomes", ["+-+", "++-", "-++", "0-", "0+", "+--+"])
@pytest.mark.parametrize("on_rollback", ["nothing", "pop", "clear"])
@pytest.mark.parametrize("kind", QUEUES)
def test_listener_gets_what_a_plain_task_would(shared_shop, kind, on_rollback, outcomes):
    """Each item is committed (+) or rolled back (-), or there is a commit without an item (0)."""
    shop, get_queue = shared_shop, QUEUES[kind]

    def ship(session):
        shop.seen.extend(get_queue(session.info))
        session.info.pop("mails") if on_rollback == "pop" else get_queue(session.info).clear()

    def forget(session):
        session.info.pop("mails") if on_rollback == "pop" else get_queue(session.info).clear()

    def body(shop):
        with shop.Session() as session:
            event.listen(session, "after_commit", ship)
            if on_rollback != "nothing":
                event.listen(session, "after_rollback", forget)
            for number, outcome in enumerate(outcomes):
                session.add(Note(text=str(number)))
                session.flush()
                if outcome != "0":
                    get_queue(session.info).append(f"mail {number}")
                session.rollback() if outcome == "-" else session.commit()

    results = []
    for run in body, lambda shop: shop.apply(body):
        shop.seen.clear()
        run(shop)
        results.append(shop.take_notes())
    assert results[0] == results[1]


@pytest.mark.parametrize(
    ("queue", "shipped"),
    [
        (lambda info, number: info.update(work=f"order {number}"), ["order 0", "order 2"]),
        (lambda info, number: info.setdefault("work", []).append("refresh"), [["refresh"], ["refresh"]]),
        (lambda info, number: info.update(work=info.get("work", 0) + 1), [1, 1]),
    ],
    ids=["value", "same item", "count"],
)
def test_listener_gets_the_work_of_each_committed_block(shared_shop, queue, shipped):
    shop = shared_shop

    def forget(session):
        work = session.info.get("work")
        work.clear() if isinstance(work, list) else session.info.pop("work")

    def body(shop):
        with shop.Session() as session:
            event.listen(session, "after_commit", lambda _: shop.seen.append(session.info.pop("work")))
            event.listen(session, "after_rollback", forget)
            for number in range(4):
                with suppress(KeyError), session.begin():
                    queue(session.info, number)
                    if number % 2:
                        raise KeyError

    for run in body, lambda shop: shop.apply(body):
        shop.seen.clear()
        run(shop)
        assert shop.seen == shipped


def test_running_total_is_shown_once_without_the_part_that_was_rolled_back(shared_shop):
    def body(shop):
        with shop.Session() as session:
            event.listen(session, "after_commit", lambda _: shop.seen.append(session.info.pop("total", 0)))
            for amount, end in (1, session.commit), (10, session.commit), (100, session.rollback):
                session.connection()
                session.info["total"] = session.info.get("total", 0) + amount
                end()

    shared_shop.seen.clear()
    shared_shop.apply(body)
    assert sum(shared_shop.seen) == 11


@pytest.fixture(scope="module")
def shared_shop(url):
    shop = Shop(url)
    yield shop
    shop.engine.dispose()
    shop.harness.database.dispose()


ENDINGS = {
    "transaction": lambda session: session.get_transaction().rollback(),
    "class": orm.Session.rollback,
    "reset": lambda session: session.reset(),
    "invalidate": lambda session: session.invalidate(),
}


@pytest.mark.parametrize("ending", ENDINGS)
def test_rollback_of_any_spelling_is_refused(make_shop, ending):
    def body(session, job):
        session.add(Note(text="earlier"))
        ENDINGS[ending](session)
        session.add(Note(text="later"))

    with pytest.raises(TransactionRefused, match="begin_nested"):
        apply(shop := make_shop(), body)
    assert shop.take_notes() == []


def test_rollback_of_a_savepoint_or_of_nothing_is_allowed(make_shop):
    def body(session, job):
        session.get(Note, 0)
        session.get_transaction().rollback()
        session.add(Note(text="earlier"))
        nested = session.begin_nested()
        session.add(Note(text="dropped"))
        nested.rollback()

    apply(shop := make_shop(), body)
    assert shop.take_notes() == ["earlier"]


@pytest.mark.parametrize("fails", [False, True])
def test_commit_of_a_log_handler_waits_for_the_job(make_shop, fails):
    shop = make_shop()

    class Handler(logging.Handler):
        def emit(self, record):
            with shop.Session.begin() as session:
                session.add(Note(text=record.msg))

    def body(session, job):
        session.add(Note(text="order"))
        session.flush()
        Handler().handle(logging.makeLogRecord({"msg": "logged"}))
        if fails:
            raise KeyError

    with suppress(KeyError):
        apply(shop, body)
    assert shop.take_notes() == ([] if fails else ["logged", "order"])
