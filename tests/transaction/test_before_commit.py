"""A `before_commit` listener sees in a job what it sees at the application's own commit."""

import functools
from contextlib import closing
from contextvars import ContextVar
from uuid import uuid4

import pytest
from celery import Celery, Task
from sqlalchemy import NullPool, create_engine, event, select, text
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from harness import Harness, Job, TransactionRefused
from tests.transaction.emulation.shop import Note, url

__all__ = ["url"]

TENANT = ContextVar("tenant", default="none")
CHANGES = {"new": ["added"], "dirty": ["changed"], "deleted": ["gone"]}


@pytest.fixture
def engine(url):
    made = create_engine(url)
    with made.begin() as connection:
        connection.execute(text("DELETE FROM notes; INSERT INTO notes VALUES (-1, 'old'), (-2, 'gone')"))
    yield made
    made.dispose()


@pytest.fixture
def seen():
    """Record the changes that an auditing listener on every session sees at each commit."""
    commits = []

    def audit(session):
        changes = {name: sorted(note.text for note in getattr(session, name)) for name in CHANGES}
        commits.append({name: texts for name, texts in changes.items() if texts})
        session.add(Note(text=f"audit by {TENANT.get()}"))

    event.listen(Session, "before_commit", audit)
    yield commits
    event.remove(Session, "before_commit", audit)


def apply(function, engine, sessions, **options):
    keywords = {"sessions": sessions} if sessions else {"database_url": engine.url.render_as_string(False)}
    app = Celery("shop", broker="memory://", set_as_current=False)
    with closing(Harness(app, **keywords)) as harness:
        harness.job(name=uuid4().hex, shared=False, **options)(function).apply(throw=True)


def read_notes(engine):
    with engine.connect() as connection:
        return sorted(connection.scalars(select(Note.text)))


def change(session: Session) -> None:
    old, gone = session.get(Note, -1), session.get(Note, -2)
    old.text = "changed"
    session.delete(gone)
    session.add(Note(text="added"))


@pytest.fixture(params=["own session", "sessions", "defer_commits"])
def run(request, engine):
    sessions = None if request.param == "own session" else sessionmaker(engine)
    return functools.partial(apply, engine=engine, sessions=sessions, defer_commits=request.param == "defer_commits")


def test_listener_sees_the_changes_once(run, engine, seen):
    run(change)
    assert (seen, read_notes(engine)) == ([CHANGES], ["added", "audit by none", "changed"])


def test_listener_runs_once_although_a_flush_adds_a_row(run, engine, seen):
    def add_history(session, _):
        if any(note.text == "added" for note in session.new):
            session.add(Note(text="history"))

    event.listen(Session, "after_flush", add_history)
    try:
        run(change)
    finally:
        event.remove(Session, "after_flush", add_history)
    assert (seen, read_notes(engine)) == ([CHANGES], ["added", "audit by none", "changed", "history"])


@pytest.mark.parametrize("through", ["session", "engine"])
def test_listener_commits_through_a_connection_of_its_own(engine, through):
    sessions = sessionmaker(engine)

    @event.listens_for(sessions, "before_commit")
    def audit(_):
        with (sessionmaker(engine) if through == "session" else engine).begin() as other:
            other.execute(text("INSERT INTO notes VALUES (-3, 'audit')"))

    apply(change, engine, sessions)
    assert read_notes(engine) == ["added", "audit", "changed"]


def as_tenant(handler):
    @functools.wraps(handler)
    def wrapper(*args, **kwargs):
        token = TENANT.set("acme")
        try:
            return handler(*args, **kwargs)
        finally:
            TENANT.reset(token)

    return wrapper


def commits_after_wrappers(run):
    return run.keywords["defer_commits"] or run.keywords["sessions"] is None


def test_listener_runs_inside_the_decorators(run, engine, seen, request):
    reason = "The decorator may still add work for the listener, which therefore waits for the commit."
    request.applymarker(pytest.mark.xfail(commits_after_wrappers(run), strict=True, reason=reason))
    run(as_tenant(change))
    assert (seen, read_notes(engine)) == ([CHANGES], ["added", "audit by acme", "changed"])


def test_job_warns_if_its_flush_hides_changes_from_a_listener(run, seen, caplog):
    run(as_tenant(change))
    assert ("finds session.new, dirty and deleted empty" in caplog.text) == (seen != [CHANGES])


@pytest.mark.parametrize("has_sessions", [True, False])
def test_listener_sees_the_changes_at_the_commit_that_the_warning_names(engine, seen, caplog, has_sessions):
    def handler(session: Session):
        change(session)
        session.commit()

    apply(as_tenant(handler), engine, sessionmaker(engine) if has_sessions else None, defer_commits=True)
    assert (seen[0], "audit by acme" in read_notes(engine), caplog.text) == (CHANGES, True, "")


@pytest.mark.parametrize("work", ["row", "info"])
def test_listener_runs_once_although_a_decorator_works_on(run, seen, work):
    @functools.wraps(change)
    def works_on(session):
        handler(session)
        session.add(Note(text="more")) if work == "row" else session.info.update(elapsed=1)

    handler = change
    run(works_on)
    if commits_after_wrappers(run):
        assert seen == [{"new": ["more"]} if work == "row" else {}]
    else:  # the session commits when the handler returns, and again for the decorator's row
        assert seen == [CHANGES, {"new": ["more"]}][: 2 if work == "row" else 1]


@pytest.mark.parametrize("has_sessions", [True, False])
def test_listener_finds_what_a_base_class_has_queued(engine, has_sessions):
    queue = []

    def drain(session):
        while queue:
            session.add(Note(text=queue.pop()))

    class Announces(Task):
        def __call__(self):
            self.run()
            queue.append("late")

    event.listen(Session, "before_commit", drain)
    try:
        apply(change, engine, sessionmaker(engine) if has_sessions else None, base=Announces, defer_commits=True)
    finally:
        event.remove(Session, "before_commit", drain)
    assert read_notes(engine) == ["added", "changed", "late"]


def test_listener_finds_what_a_decorator_has_left_in_the_session_info(run, engine):
    def drain(session):
        while session.info.get("events"):
            session.add(Note(text=session.info["events"].pop()))

    def handler(session: Session):
        session.add(Note(text="added"))
        session.info["events"] = ["placed"]

    @functools.wraps(handler)
    def announces(session):
        handler(session)
        session.info["events"].append(f"saw {session.get(Note, -1).text}")

    event.listen(Session, "before_commit", drain)
    try:
        run(announces)
    finally:
        event.remove(Session, "before_commit", drain)
    assert read_notes(engine) == ["added", "gone", "old", "placed", "saw old"]


def test_listener_runs_after_the_statements_of_a_decorator(engine):
    found = []

    def handler(session: Session):
        event.listen(session, "before_commit", lambda _: found.append(set(session.scalars(select(Note.text)))))
        session.add(Note(text="added"))

    @functools.wraps(handler)
    def inserts(session):
        handler(session)
        session.execute(text("INSERT INTO notes VALUES (-3, 'late')"))

    apply(inserts, engine, None)
    assert "late" in found[-1]


def test_listener_sees_the_changes_before_and_after_a_checkpoint(run, seen):
    def handler(session: Session, job: Job) -> None:
        change(session)
        job.checkpoint(1)
        session.add(Note(text="more"))

    run(handler)
    assert seen == [CHANGES, {"new": ["more"]}]


def test_listener_can_reject_the_changes(run, engine):
    def validate(session):
        if session.deleted:
            raise ValueError("notes are never deleted")

    def handler(session: Session) -> None:
        event.listen(session, "before_commit", validate)
        change(session)

    with pytest.raises(ValueError, match="never deleted"):
        run(handler)
    assert read_notes(engine) == ["gone", "old"]


def test_listener_of_an_async_session_sees_the_changes(engine, seen):
    async def handler(session: AsyncSession) -> None:
        await session.run_sync(change)

    bind = create_async_engine(engine.url.set(drivername="postgresql+asyncpg"), poolclass=NullPool)
    apply(handler, engine, async_sessionmaker(bind))
    assert (seen, read_notes(engine)) == ([CHANGES], ["added", "audit by none", "changed"])


def apply_with_ending(engine, ending):
    """Run a job whose base class ends the application's scoped session."""
    scoped = scoped_session(sessionmaker(engine))

    class Base(Task):
        def __call__(self):
            self.run()
            getattr(scoped(), ending)()

    def handler() -> None:
        change(scoped())

    apply(handler, engine, scoped, base=Base, defer_commits=True)


@pytest.mark.parametrize(("ending", "expected"), [("commit", [CHANGES]), ("rollback", [])])
def test_listener_runs_only_if_a_base_class_commits(engine, seen, ending, expected):
    apply_with_ending(engine, ending)
    assert seen == expected


@pytest.mark.parametrize("ending", ["close", "in_transaction"])
def test_changes_that_a_base_class_abandons_are_still_rejected(engine, seen, ending):
    with pytest.raises(TransactionRefused, match="neither committed nor rolled back"):
        apply_with_ending(engine, ending)
    assert read_notes(engine) == ["gone", "old"]
