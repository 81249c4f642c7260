"""Base classes and decorators see the call that they would see on plain Celery."""

import asyncio
import functools
import inspect
import uuid
import warnings

import pytest
from asgiref.sync import async_to_sync
from celery import Celery
from celery.contrib.django.task import DjangoTask
from sqlalchemy import create_engine, make_url
from sqlalchemy.orm import Session

from harness import Batch, Harness, Job, JobTask
from harness.core.errors import InvalidPayload, UsageError
from tests.jobs.tenant_tasks import Note, TenantFirst, TenantTask, add_note, as_tenant

with warnings.catch_warnings(action="ignore"):  # it has invalid escape sequences
    from celery_once import QueueOnce


class TenantLast(JobTask, TenantTask):
    pass


def with_tenant(function):
    @functools.wraps(function)
    def wrapper(*args, tenant="missing", **kwargs):
        with as_tenant(tenant):
            return function(*args, **kwargs)

    return wrapper


def around(call):
    """Make a decorator that runs `call(function, *args, **kwargs)`."""
    return lambda function: functools.wraps(function)(lambda *args, **kwargs: call(function, *args, **kwargs))


async def add_note_async(session: Session, key: str):
    await asyncio.sleep(0)
    session.add(Note(key=key))


def add_note_lazily(session: Session, key: str):
    yield session.add(Note(key=key))


@pytest.mark.parametrize(
    ("args", "kwargs"), [(("a",), {"tenant": "acme"}), (("a", "acme"), {}), ((), {"tenant": "acme", "key": "a"})]
)
def test_base_class_sees_only_the_sent_call(job, args, kwargs):
    class Recording(JobTask):
        def __call__(self, *args, **kwargs):
            return args, kwargs, self.run(*args, **kwargs)

    @job(base=Recording)
    def handler(key: str, session: Session, tenant: str, job: Job, limit: int = 3, tags: list[str] = []):  # noqa: B006
        return key, tenant, job.attempt, limit, tags

    assert handler.delay(*args, **kwargs).get() == (args, kwargs, ("a", "acme", 1, 3, []))


@pytest.mark.parametrize("base", [TenantFirst, TenantLast, TenantTask])
def test_base_class_consumes_keyword_and_encloses_flush(job, notes, base):
    job(base=base)(add_note).delay("a", tenant="acme")
    assert notes() == {"a": "acme"}


def test_decorator_consumes_keyword_and_encloses_flush(job, notes):
    job()(with_tenant(add_note)).delay("a", tenant="acme")
    assert notes() == {"a": "acme"}


def test_flush_happens_inside_the_innermost_decorator(job, notes):
    job()(with_tenant(as_tenant("inner")(add_note))).delay("a")
    assert notes() == {"a": "inner"}


def test_batch_is_flushed_inside_base_class(job, notes):
    @job(base=TenantFirst)
    def handler(session: Session, keys: Batch[str]):
        session.add_all(Note(key=key) for key in keys)

    handler.delay("a")
    assert notes() == {"a": "missing"}


def test_decorator_can_still_inspect_its_function(job):
    describe = around(lambda f, *_: (f.__name__, inspect.getfullargspec(f).args, f in {add_note}))
    assert job()(describe(add_note)).delay("a").get() == ("add_note", ["session", "key"], True)


def test_decorator_supplies_leading_argument(job):
    @job()
    @around(lambda function, *args, **kwargs: function(1, *args, **kwargs))
    def handler(user: int, code: str, token: uuid.UUID):
        return user, code, token

    token = uuid.uuid4()
    assert handler.delay("007", token=token).get() == (1, "007", token)


@pytest.mark.parametrize("options", [{}, {"autoretry_for": (Exception,)}])
@pytest.mark.parametrize(("kwargs", "name"), [({"key": "a", "typo": 1}, "typo"), ({}, "key"), ({"key": 1}, "key")])
def test_arguments_that_no_wrapper_resolves_are_invalid(job, options, kwargs, name):
    with pytest.raises(InvalidPayload, match=name):
        job(base=TenantFirst, **options)(add_note).delay(tenant="acme", **kwargs)


def test_type_error_in_handler_is_not_an_invalid_payload(job):
    @job(base=TenantFirst)
    def handler():
        raise TypeError("from the handler")

    with pytest.raises(TypeError, match="from the handler"):
        handler.delay(tenant="acme")


def test_enqueue_rejects_missing_argument_despite_base_class(harness, job):
    task = job(base=TenantFirst, typing=True)(add_note)
    with harness.database.begin() as session, pytest.raises(InvalidPayload, match="key"):
        harness.enqueue(session, task)


def test_base_class_consumes_keyword_when_sending(job):
    class Sending(JobTask):
        def apply_async(self, args=None, kwargs=None, task_id=None, producer=None, link=None, **options):
            return super().apply_async(args, kwargs, task_id, producer, link, tenant=kwargs.pop("org"), **options)

    @job(base=Sending)
    def handler(job: Job):
        return job.tenant

    assert handler.delay(org="acme").get() == "acme"


@pytest.mark.parametrize("task_cls", [TenantTask, TenantFirst, f"{__name__}:TenantTask"])
def test_job_inherits_task_cls(harness, job, notes, task_cls):
    harness.app.task_cls = task_cls
    job()(add_note).delay("a", tenant="acme")
    harness.app.task(base=JobTask, name="lazy", shared=False)(add_note).delay("b", tenant="acme")
    assert notes() == {"a": "acme", "b": "acme"}
    assert not isinstance(harness.app.tasks["harness.prune"], TenantTask)


def test_job_inherits_task_class_assigned_by_app_factory(harness, job, notes):
    task = job()(add_note)
    harness.app.Task = TenantTask
    harness.app.finalize()
    task.apply(("a",), {"tenant": "acme"})
    assert notes() == {"a": "acme"}


def test_inherited_class_cannot_weaken_or_break_a_job(harness, job):
    class Legacy(DjangoTask):
        acks_late, Request = False, "legacy:Request"
        policy, countdown, max_retries = "premium", 5, 9

        @classmethod
        def on_bound(cls, app):
            pass

    harness.app.Task = Legacy
    task = job()(add_note)
    assert isinstance(task, DjangoTask)
    assert (task.acks_late, task.Request, task.spec.policy.tries) == (True, JobTask.Request, 5)
    assert (task.policy, task.max_retries) == ("premium", 9)


def test_class_based_task_without_a_name_is_a_job(harness, notes):
    class Parent(JobTask):
        def run(self, session: Session, key: str):
            add_note(session, key)

    class Child(Parent):
        def run(self, key: str, session: Session):
            super().run(session, self.validate(key))

        def validate(self, key):
            return key.upper()

    harness.app.register_task(Child()).delay("a")
    assert notes() == {"A": "default"}


@pytest.mark.parametrize("bases", [(QueueOnce, JobTask), (JobTask, QueueOnce)])
@pytest.mark.parametrize("early", [False, True])
def test_celery_once_locks_on_sent_arguments(harness, job, tmp_path, bases, early):
    harness.app.conf.ONCE = {"backend": "celery_once.backends.File", "settings": {"location": str(tmp_path)}}

    @job(base=type("Once", bases, {}), name="once", bind=True, once={"unlock_before_run": early})
    def handler(self, session: Session, account: int, points: int = 1):
        return len(list(tmp_path.iterdir()))

    assert handler.get_key((7,)) == "qo_once_account-7"
    assert handler.delay(7).get() == (0 if early else 1)
    assert not list(tmp_path.iterdir())


def test_run_shows_sent_parameters_under_autoretry(job):
    @job(bind=True, autoretry_for=(OSError,))
    def handler(self, session: Session, account: int):
        pass

    assert inspect.getcallargs(handler.run, 7) == {"account": 7}


@pytest.mark.parametrize("lazy", [add_note_async, add_note_lazily])
def test_unfinished_result_fails_the_job(job, notes, lazy):
    @job()
    def handler(session: Session):
        add_note(session, "before")
        return lazy(session, "a")

    with pytest.raises(UsageError, match="unfinished"):
        handler.delay()
    assert notes() == {}


@pytest.mark.parametrize("lazy", [add_note_async, add_note_lazily])
def test_result_dropped_by_decorator_fails_the_job(job, lazy):
    with pytest.raises(UsageError, match="unfinished"):
        job()(around(lambda function, *args: function(*args) and None)(lazy)).delay("a")


@pytest.mark.parametrize(
    ("lazy", "run"),
    [
        (add_note_async, lambda function, *args: asyncio.run(function(*args))),
        (add_note_async, lambda function, *args: async_to_sync(function)(*args)),
        (add_note_lazily, lambda function, *args: list(function(*args))),
    ],
)
def test_decorator_may_run_coroutine_or_generator(job, notes, lazy, run):
    job()(around(run)(lazy)).delay("a")
    assert notes() == {"a": "default"}


def test_coroutine_runs_inside_a_base_class_that_only_returns_its_result(job, notes):
    class Tenant(JobTask):
        def __call__(self, *args, **kwargs):
            with as_tenant("acme"):
                result = super().__call__(*args, **kwargs)
            return result  # noqa: RET504

    job(base=Tenant)(add_note_async).delay("a")
    assert notes() == {"a": "acme"}


def test_base_class_that_handles_a_coroutine_without_running_it_is_named(job):
    class Logged(JobTask):
        def __call__(self, *args, **kwargs):
            result = self.run(*args, **kwargs)
            repr(result)
            return result

    with pytest.raises(UsageError, match=r"asyncio.run\(\) inside \S*Logged.__call__"):
        job(base=Logged)(add_note_async).delay("a")


def test_base_class_may_run_coroutine(job, notes):
    class Async(JobTask):
        def __call__(self, *args, **kwargs):
            with as_tenant("acme"):
                return asyncio.run(self.run(*args, **kwargs))

    job(base=Async)(add_note_async).delay("a")
    assert notes() == {"a": "acme"}


@pytest.mark.parametrize(("end", "expected"), [("commit", {"a": "default"}), ("rollback", {})])
def test_decorator_supplies_and_ends_the_applications_session(shared_database, notes, end, expected):
    engine = create_engine(make_url(shared_database).set(drivername="postgresql+psycopg2"))
    harness = Harness(Celery("own", broker="memory://", set_as_current=False), sessions=engine)

    def with_session(function, *args):
        with Session(engine) as db:
            function(db, *args)
            getattr(db, end)()

    @harness.job(shared=False, defer_commits=True)
    @around(with_session)
    def handler(db, key: str):
        add_note(db, key)

    try:
        handler.apply(["a"], throw=True)
    finally:
        harness.close()
        engine.dispose()
    assert notes() == expected
