"""A session's commit listeners get the work that was queued for them, once, and none that was rolled back."""

import logging
from collections import deque
from contextlib import suppress
from copy import deepcopy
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


@pytest.mark.parametrize("defer_commits", [False, True])
def test_unused_session_of_a_job_calls_the_listeners_of_its_class(make_shop, defer_commits):
    shop = make_shop()
    for name in "before_commit", "after_commit":
        event.listen(shop.Session, name, lambda _, name=name: shop.seen.append(name))
    with shop.Session() as session:
        session.commit()
    plain, shop.seen = shop.seen, []

    def run(session: orm.Session):
        pass

    shop.harness.job(name=uuid4().hex, shared=False, defer_commits=defer_commits)(run).apply(throw=True)
    assert shop.seen == plain == ["before_commit", "after_commit"]


def test_job_without_a_session_calls_no_listener_of_an_unused_one(make_shop):
    shop = make_shop()
    event.listen(shop.Session, "after_commit", lambda _: shop.seen.append("called"))
    shop.apply(lambda shop: shop.scoped(), defer_commits=False)
    assert shop.seen == []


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


#: Ways to queue the work for one order.
ADDITIONS = {
    "appended": lambda info, order: info.setdefault("work", []).append(order),
    "rebuilt list": lambda info, order: info.update(work=[*info.get("work", []), order]),
    "rebuilt tuple": lambda info, order: info.update(work=(*info.get("work", ()), order)),
    "overwritten list": lambda info, order: info.update(work=[order]),
    "record": lambda info, order: info.update(work={"kind": "mail", "order": order}),
    "overwritten entry": lambda info, order: info.setdefault("work", {}).update(state=f"paid {order}"),
}
DISTINCT_ADDITIONS = {
    "number": lambda info, order: info.update(work=order),
    "new entry": lambda info, order: info.setdefault("work", {}).update({order: "paid"}),
    "rebuilt dictionary": lambda info, order: info.update(work={**info.get("work", {}), order: "paid"}),
}


def empty(session):
    work = session.info.get("work")
    work.clear() if isinstance(work, list | dict) else session.info.pop("work", None)


def take_back(session):
    work = session.info["work"]
    work.popitem() if isinstance(work, dict) else work.pop()


def ship_orders(shop, add, orders, *, on_rollback=None, after_rollback=None):
    """Queue each order's work before its block begins. A negative order is rolled back."""

    def ship(session):
        work = session.info.get("work", [])
        items = work.items() if isinstance(work, dict) else work
        shop.seen.extend([work] if isinstance(work, int) else items)
        empty(session)

    shop.seen.clear()
    with shop.Session() as session:
        event.listen(session, "after_commit", ship)
        event.listen(session, "after_rollback", on_rollback or id)
        for order in orders:
            add(session.info, abs(order))
            with suppress(KeyError), session.begin():
                if order < 0:
                    raise KeyError
            if order < 0 and after_rollback:
                after_rollback(session)


def assert_ships_alike(shop, *args, **kwargs):
    ship_orders(shop, *args, **kwargs)
    plain = list(shop.seen)
    shop.apply(lambda shop: ship_orders(shop, *args, **kwargs))
    assert shop.seen == plain != []


@pytest.mark.parametrize("orders", [(1, 2, -3, 4), (1, 2, -3), (7, -7, 7, 7)], ids=str)
@pytest.mark.parametrize("on_rollback", [None, empty])
@pytest.mark.parametrize("how", ADDITIONS)
def test_listener_gets_each_committed_order_once(shared_shop, how, on_rollback, orders):
    assert_ships_alike(shared_shop, ADDITIONS[how], orders, on_rollback=on_rollback)


@pytest.mark.parametrize("on_rollback", [None, empty])
@pytest.mark.parametrize("how", DISTINCT_ADDITIONS)
def test_listener_gets_each_distinct_order_once(shared_shop, how, on_rollback):
    assert_ships_alike(shared_shop, DISTINCT_ADDITIONS[how], (1, 2, -3, 4, -5), on_rollback=on_rollback)


@pytest.mark.parametrize("who", ["on_rollback", "after_rollback"])
@pytest.mark.parametrize("how", ["appended", "rebuilt list", "new entry", "rebuilt dictionary"])
def test_item_that_is_taken_back_leaves_the_committed_ones(shared_shop, how, who):
    assert_ships_alike(shared_shop, (ADDITIONS | DISTINCT_ADDITIONS)[how], (1, 2, -3, 4), **{who: take_back})


def test_queue_that_the_handler_refills_with_equal_items_is_refused(shared_shop):
    add = ADDITIONS["appended"]
    with pytest.raises(TransactionRefused, match=r"queue 'work'.* Empty the queue in an after_rollback listener"):
        shared_shop.apply(lambda shop: ship_orders(shop, add, (7, -7, 7), after_rollback=empty))
    assert_ships_alike(shared_shop, add, (7, -8, 9), after_rollback=empty)


@pytest.mark.parametrize("is_overwritten", [False, True])
def test_listener_that_is_added_with_its_queue_gets_all_or_fails(shared_shop, caplog, is_overwritten):
    def body(shop):
        with shop.Session() as session:
            for order, state in (1, "paid"), (1 if is_overwritten else 2, "shipped"):
                if "work" not in session.info:
                    event.listen(session, "after_commit", lambda _: shop.seen.append(_.info.pop("work")), once=True)
                session.info.setdefault("work", {})[order] = state
                session.commit()

    shared_shop.seen.clear()
    shared_shop.apply(body)
    assert shared_shop.seen == [{1: "paid"} if is_overwritten else {1: "paid", 2: "shipped"}]
    assert ("raised UnreadWork" in caplog.text) == is_overwritten


def test_entries_that_no_listener_takes_are_shown_as_committed_and_then_kept(shared_shop):
    session, request = shared_shop.Session(), {"tenant": "acme"}

    def body(shop):
        event.listen(session, "after_commit", lambda _: shop.seen.append(dict(session.info["request"])))
        session.info.update(request=request, user=1)
        for request["user"] in "ann", "bob":
            session.commit()
        session.info["user"] = 2

    shared_shop.seen.clear()
    shared_shop.apply(body)
    assert shared_shop.seen == [{"tenant": "acme", "user": "ann"}, {"tenant": "acme", "user": "bob"}]
    assert (session.info["request"], session.info["user"]) == (request, 2)
    assert {type(key) for key in session.info if isinstance(key, str)} == {str}


@pytest.mark.parametrize("leave", [lambda info: info.pop("tenant"), lambda info: info.update(tenant=None)])
def test_listener_sees_the_numeric_tenant_of_its_own_commit(shared_shop, leave):
    def body(shop):
        with shop.Session() as session:
            event.listen(session, "after_commit", lambda _: shop.seen.append(session.info["tenant"]))
            for session.info["tenant"] in 1, 2, 3:
                session.commit()
                leave(session.info)

    shared_shop.seen.clear()
    shared_shop.apply(body)
    assert shared_shop.seen == [1, 2, 3]


def ship_for_tenants(shop, add, tenants, orders, take):
    """Switch the tenant, which each statement reads, before each order. A negative order is rolled back."""

    def ship(session):
        shop.seen.append((session.info["tenant"], deepcopy(session.info.get("work")) or None))
        take(session)

    shop.seen.clear()
    with shop.Session() as session:
        event.listen(session, "after_commit", ship)
        event.listen(session, "after_rollback", take)
        for tenant, order in zip(tenants, orders, strict=True):
            session.info.get("tenant")
            session.info["tenant"] = tenant
            session.connection()
            if order:
                add(session.info, abs(order))
            session.rollback() if order < 0 else session.commit()


TENANT_ADDITIONS = {
    **{how: ADDITIONS[how] for how in ("appended", "rebuilt list", "rebuilt tuple")},
    **{how: DISTINCT_ADDITIONS[how] for how in ("new entry", "rebuilt dictionary")},
    "set": lambda info, order: info.setdefault("work", set()).add(order),
    "nested list": lambda info, order: info.setdefault("work", {}).setdefault("mails", []).append(order),
    "total": lambda info, order: info.update(work=info.get("work", 0) + order),
}
TAKING = {"pop": lambda session: session.info.pop("work", None), "empty": empty, "leave": id}


@pytest.mark.parametrize(
    ("tenants", "orders"), [("abbcd", (1, 2, 3, -4, 5)), ((1, 2, 2, 3, 10), (1, 0, 3, 4, 5))], ids=["names", "numbers"]
)
@pytest.mark.parametrize("take", TAKING)
@pytest.mark.parametrize("how", TENANT_ADDITIONS)
def test_listener_gets_each_tenants_work_under_that_tenant(shared_shop, caplog, how, take, tenants, orders):
    def body(shop):
        ship_for_tenants(shop, TENANT_ADDITIONS[how], tenants, orders, TAKING[take])

    body(shared_shop)
    plain = list(shared_shop.seen)
    shared_shop.apply(body)
    assert (shared_shop.seen, "UnreadWork" in caplog.text) == (plain, False)


def test_listener_that_is_added_with_its_queue_fails_for_the_next_tenant(shared_shop, caplog):
    def body(shop):
        with shop.Session() as session:
            for session.info["tenant"] in "ab":
                if "work" not in session.info:
                    event.listen(session, "after_commit", lambda _: shop.seen.append(_.info.pop("work")), once=True)
                session.info.setdefault("work", []).append(session.info["tenant"])
                session.commit()

    shared_shop.seen.clear()
    shared_shop.apply(body)
    assert (shared_shop.seen, "raised UnreadWork" in caplog.text) == ([["a"]], True)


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
