"""Deliveries that follow one another on one connection: each is as much on its own as if it had gone alone."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from typing import Any

import psycopg2
import pytest
from psycopg2.extensions import cursor as PgCursor
from sqlalchemy import event, text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import Session

from harness.db.database import Database
from harness.delivery.bundle import Caller, Ends, Ready, run_in_turn, run_together
from harness.delivery.types import Job
from harness.store.fence import FenceState, Key
from harness.store.store import Store

STORE = Store.of("core")
Handler = Callable[[Session, Job], Any]
CALLER = Caller(lambda place: True, lambda place: None, lambda place, times: None, lambda error: False)


@pytest.fixture
def db(database: str) -> Iterator[Database]:
    made = Database(database)
    with made.begin() as session:
        session.execute(text("CREATE TABLE t (id text PRIMARY KEY DEFERRABLE INITIALLY DEFERRED)"))
    yield made
    made.dispose()


def writes(name: str) -> Handler:
    return lambda session, job: session.execute(text("INSERT INTO t VALUES (:id)"), {"id": name})


def ready(job_id: str, handler: Handler) -> Ready:
    return Ready(Key(job_id, "s/t"), b"", Job(job_id, "t", "s/t", 1, 1, job_id, "q"), handler)


def in_turn(db: Database, *handlers: Handler) -> Ends:
    return run_in_turn(db, STORE, [ready(f"job{n}", one) for n, one in enumerate(handlers)], 0.0, CALLER)


def together(db: Database, *handlers: Handler) -> tuple[Ends, float]:
    return run_together(db, STORE, [ready(f"job{n}", one) for n, one in enumerate(handlers)], 0.0, CALLER)


def rows(db: Database) -> tuple[set[str], set[str]]:
    """What is in the table, and which jobs have a fence."""
    with db.begin() as session:
        written = session.execute(text("SELECT id FROM t")).scalars()
        return set(written), set(session.execute(text("SELECT job_id FROM core.processed_jobs")).scalars())


def test_what_one_leaves_undone_is_not_done(db: Database) -> None:
    def fails(session: Session, job: Job) -> None:
        writes("b")(session, job)
        raise ValueError

    ends = in_turn(db, writes("a"), fails, writes("c"))
    assert (ends.done, list(ends.failed), ends.begun) == ([0, 2], [1], 3)
    assert rows(db) == ({"a", "c"}, {"job0", "job2"})


def test_a_commit_that_fails_is_that_of_its_own_job(db: Database) -> None:
    """The key is checked at COMMIT, which travels with the next fence."""
    ends = in_turn(db, writes("a"), writes("a"), writes("b"), writes("b"))
    assert ends.done == [0, 3]
    assert rows(db) == ({"a", "b"}, {"job0", "job3"})
    # Those without an outcome go alone, and find out.
    assert (ends.failed, ends.lost, ends.begun) == ({}, None, 4)


def test_a_text_that_the_server_refuses_as_a_whole_commits_nothing(
    db: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As one with a letter that the database's encoding lacks: the COMMIT in it has not run, nor has BEGIN."""

    def spoils_the_next_fence(session: Session, job: Job) -> None:
        writes("a")(session, job)
        monkeypatch.setattr(STORE.fence, "_sql", dict.fromkeys(STORE.fence._sql, "no SQL at all"))

    ends = in_turn(db, spoils_the_next_fence, writes("b"))
    assert (ends.done, ends.failed, ends.lost) == ([], {}, None)
    assert rows(db) == (set(), set())


def test_a_fence_that_is_held_for_too_long_leaves_the_job_before_it_done(db: Database) -> None:
    other = Database(db.url.render_as_string(hide_password=False))
    try:
        with other.begin() as session:
            STORE.fence.take(session, Key("job1", "s/t"), FenceState.DONE, relayed=False)
            ends = in_turn(db, writes("a"), writes("b"), writes("c"))
            assert (ends.done, ends.failed, ends.lost) == ([0, 2], {}, None)
    finally:
        other.dispose()
    assert rows(db) == ({"a", "c"}, {"job0", "job1", "job2"})


def test_a_transaction_that_has_failed_is_not_taken_for_committed(db: Database) -> None:
    """COMMIT would succeed, and keep nothing."""
    kept: list[Any] = []

    def leaks_its_driver(session: Session, job: Job) -> None:
        writes("a")(session, job)
        kept.append(session.connection().connection.dbapi_connection)

    def breaks(place: int) -> bool:
        if place == 1:
            with pytest.raises(psycopg2.Error):
                PgCursor(kept[0]).execute("SELECT 1/0")
        return True

    caller = Caller(breaks, CALLER.fenced, CALLER.done, CALLER.interrupts)
    for number, after in enumerate(([None], [ready("next", writes("b"))])):
        kept.clear()
        first = ready(f"first{number}", leaks_its_driver)
        assert run_in_turn(db, STORE, [first, *after], 0.0, caller).done == []
    assert rows(db) == (set(), set())


def test_nothing_of_a_session_goes_on_to_the_next_job(db: Database) -> None:
    with db.begin() as session:
        session.execute(text("CREATE SCHEMA tenant"))
        session.execute(text("CREATE TABLE tenant.t (id text)"))
    kept: list[Session] = []
    seen: list[Any] = []

    def changes(session: Session, job: Job) -> None:
        session.connection().execution_options(schema_translate_map={None: "tenant"})
        kept.append(session)
        writes("a")(session, job)

    def looks(session: Session, job: Job) -> None:
        seen.append(session.connection().get_execution_options().get("schema_translate_map"))
        with pytest.raises(Exception, match="closed"):
            kept[0].connection().execute(text("SELECT 1/0"))
        writes("b")(session, job)

    assert in_turn(db, changes, looks).done == [0, 1]
    assert seen == [None]
    assert rows(db) == ({"a", "b"}, {"job0", "job1"})


def test_who_wants_to_be_told_of_the_commit_is_told_when_it_is_true(db: Database) -> None:
    told: list[Any] = []

    def adds(session: Session, job: Job) -> None:
        event.listen(session, "before_commit", lambda session: writes(f"{job.id} before")(session, job))
        event.listen(session, "after_commit", lambda _: told.append((job.id, rows(other)[0])))

    other = Database(db.url.render_as_string(hide_password=False))
    try:
        assert in_turn(db, adds, adds).done == [0, 1]
    finally:
        other.dispose()
    assert told == [("job0", {"job0 before"}), ("job1", {"job0 before", "job1 before"})]


def test_a_thread_that_goes_on_touches_no_other_job(db: Database) -> None:
    errors: list[BaseException] = []
    go_on, ended = threading.Event(), threading.Event()

    def leaves_thread(session: Session, job: Job) -> None:
        def work() -> None:
            go_on.wait(10)
            try:
                session.execute(text("SELECT 1/0"))
            except BaseException as error:
                errors.append(error)
            ended.set()

        threading.Thread(target=work).start()

    def waits(session: Session, job: Job) -> None:
        writes("b")(session, job)
        go_on.set()
        ended.wait(10)

    assert in_turn(db, leaves_thread, waits).done == [0, 1]
    assert rows(db) == ({"b"}, {"job0", "job1"})
    assert len(errors) == 1


def test_together_all_are_done_or_none(db: Database) -> None:
    ends, apart = together(db, writes("a"), lambda session, job: None, writes("b"))
    assert (ends.done, apart) == ([0, 1, 2], 0.0)
    assert rows(db) == ({"a", "b"}, {"job0", "job1", "job2"})

    def fails(session: Session, job: Job) -> None:
        raise ValueError

    other = [ready("x", writes("c")), ready("y", fails), ready("z", writes("d"))]
    ends, apart = run_together(db, STORE, other, 0.0, CALLER)
    assert (ends.done, list(ends.failed), apart) == ([], [1], 0.0)
    assert rows(db) == ({"a", "b"}, {"job0", "job1", "job2"})


@pytest.mark.parametrize("how", ["SET application_name = 'x'", "named cursor", "after_commit"])
def test_what_can_t_be_shared_is_not_shared(db: Database, how: str) -> None:
    """A COMMIT of one would leave the fences of the others, and nothing that they did."""

    def does(session: Session, job: Job) -> None:
        writes("b")(session, job)
        if how == "after_commit":
            event.listen(session, "after_commit", lambda _: None)
        elif how == "named cursor":
            session.execute(text("SELECT 1"), execution_options={"stream_results": True}).all()
        else:
            session.execute(text(how))

    ends, apart = together(db, writes("a"), does, writes("c"))
    assert (ends.done, ends.failed, apart > 0) == ([], {}, True)
    assert rows(db) == (set(), set())
    assert in_turn(db, writes("a")).done == [0]


def test_a_commit_that_fails_together_leaves_nothing(db: Database) -> None:
    ends, _ = together(db, writes("a"), writes("a"))
    assert (ends.done, ends.failed) == ([], {})
    assert rows(db) == (set(), set())
    with pytest.raises(IntegrityError), db.begin() as session:
        session.execute(text("INSERT INTO t VALUES ('a'), ('a')"))
