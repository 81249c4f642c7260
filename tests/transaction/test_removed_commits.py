"""A task whose `commit()` was removed is refused if its `rollback()` drops other writes too."""

import pytest
from celery import Celery
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, scoped_session

from harness import Harness, Job, Permanent
from tests.rigs.apps.shop import load, run
from tests.rigs.workers import until


class Model(DeclarativeBase):
    pass


class Entry(Model):
    __tablename__ = "ledger"
    id: Mapped[int] = mapped_column(primary_key=True)
    job_id: Mapped[str]
    note: Mapped[str]


def build_entry(job_id, item):
    if item == "bad":
        raise ValueError(item)
    return Entry(job_id=job_id, note=item)


def define(shop):
    scoped = scoped_session(shop.sessions)

    def job(**options):
        return lambda function: shop.harness.job(name=function.__name__, shared=False, **options)(function)

    def add_each(session, job, save):
        for item in ("a", "bad", "b"):
            try:
                session.add(build_entry(job.id, item))
                save()
            except ValueError:
                session.rollback()

    @job()
    def rolls_back(session: Session, job: Job):
        add_each(session, job, lambda: None)

    @job(defer_commits=True)
    def commits_each(session: Session, job: Job):
        add_each(session, job, session.commit)

    @job()
    def nests_each(session: Session, job: Job):
        for item in ("a", "bad", "b"):
            try:
                with session.begin_nested():
                    session.add(Entry(job_id=job.id, note=item))
                    build_entry(job.id, item)
            except ValueError:
                continue

    @job()
    def gives_up(session: Session, job: Job):
        session.add(build_entry(job.id, "a"))
        session.rollback()
        raise Permanent("gave up")

    @job()
    def adds(key: str):
        scoped.add(build_entry(key, "a"))

    @job()
    def calls_job(job: Job):
        adds(job.id)

    @shop.harness.app.task(name="calls_from_task", shared=False)
    def calls_from_task(key, how):
        adds.apply((key,)) if how == "apply" else adds(key)
        if how == "commit":
            scoped.commit()
        scoped.remove()


app = load(define)


@pytest.fixture(scope="module")
def shop(servers, tmp_path_factory):
    with run(define, servers, tmp_path_factory.mktemp("removed_commits")) as shop:
        yield shop


def test_job_that_continues_after_dropping_changes_is_refused(shop):
    job_id = shop.rolls_back.delay().id
    assert (shop.wait_for_outcomes(job_id, 1), shop.notes(job_id)) == (["dead"], [])
    assert "called rollback() and continued" in shop.state.letter(job_id).error_message


@pytest.mark.parametrize(
    ("name", "notes"), [("commits_each", ["a", "b"]), ("nests_each", ["a", "b"]), ("gives_up", [])]
)
def test_job_that_drops_only_what_it_means_to_gets_no_warning(shop, name, notes):
    job_id = getattr(shop, name).delay().id
    shop.wait_for_outcomes(job_id, 1)
    assert shop.notes(job_id) == notes
    assert not shop.worker.has_logged(f"Job {name} at")


def test_direct_call_that_a_job_or_its_caller_commits_gets_no_warning(shop):
    job_id = shop.calls_job.delay().id
    shop.calls_from_task.delay("applied", "apply")
    until(lambda: shop.notes(job_id) == shop.notes("applied") == ["a"], 60)
    shop.calls_from_task.delay("committed", "commit")
    assert until(lambda: shop.notes("committed"), 60) == ["a"]
    assert not shop.worker.has_logged("called as a function")


def test_direct_call_does_not_load_the_settings():
    with Celery("unconfigured", set_as_current=False) as app:
        harness = Harness(app)

        @harness.job(shared=False)
        def add(a: int, b: int):
            return a + b

        assert add(1, 2) == 3
        app.conf.harness_database_url = "postgresql://127.0.0.1/chosen_later"
        assert harness.database_url.endswith("/chosen_later")
