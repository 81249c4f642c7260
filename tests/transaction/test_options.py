"""Transaction options that cannot work are rejected when the job is defined."""

import pytest
from celery import Celery, Task
from sqlalchemy.ext.asyncio import AsyncSession

from harness import Harness, Job, JobTask, UsageError
from harness.core.errors import ConfigError
from harness.store.running.checkpoints import Checkpoint
from harness.transaction.adapters import Adapters


def credit(account_id: int, bank: str = "main"): ...
def takes_async_session(session: AsyncSession): ...


def checkpoints(job: Job):
    job.checkpoint(1)


def make(**settings):
    return Harness(Celery(broker="memory://", set_as_current=False), database_url="postgresql:///none", **settings)


@pytest.mark.parametrize(
    ("function", "options", "message"),
    [
        (credit, {"lock": "account:{acount_id}"}, "uses 'acount_id'"),
        (credit, {"lock": lambda user: user}, "uses 'user'"),
        (credit, {"lock": 7}, "lock must be a template"),
        (credit, {"lock": "a", "together": 5}, "cannot be combined with together"),
        (credit, {"lock": "a", "effects": "external", "time_limit": 5}, "cannot be combined with effects"),
        (credit, {"defer_commits": "yes"}, "True or False"),
        (checkpoints, {"together": 5}, r"job.checkpoint\(\) cannot be combined"),
        (takes_async_session, {}, "must be an async def"),
    ],
)
def test_invalid_definition_is_rejected(function, options, message):
    with pytest.raises(UsageError, match=message):
        make().job(shared=False, **options)(function)


@pytest.mark.parametrize("lock", ["{bank}:{account_id}", lambda bank, account_id: f"{bank}:{account_id}"])
def test_lock_name_does_not_depend_on_the_shape_of_the_call(lock):
    get_name = make().job(shared=False, lock=lock)(credit).spec.lock
    assert get_name((7,), {}) == get_name((), {"account_id": 7, "bank": "main"}) == "main:7"


@pytest.mark.parametrize("state", [{1: "a"}, float("nan"), object()])
def test_checkpoint_rejects_state_that_would_change(state):
    with pytest.raises(UsageError, match="must be a JSON value"):
        Checkpoint(1, state).encode()


def test_database_and_sessions_exclude_each_other():
    with pytest.raises(ConfigError, match="cannot be combined"):
        _ = make(database="django", sessions=object()).settings


def test_job_is_created_by_the_new_method_of_the_apps_task_class():
    class Registered(Task):
        def __new__(cls):
            task = super().__new__(cls)
            task.is_registered = True
            return task

    app = Celery(broker="memory://", task_cls=Registered, set_as_current=False)
    Harness(app, database_url="postgresql:///none")
    assert app.task(base=JobTask, shared=False)(credit).is_registered


def test_sessions_callable_that_raises_falls_back_to_the_database_url():
    def get_engine():
        raise RuntimeError("The engine is created in worker_init.")

    assert make(sessions=get_engine).database.url.database == "none"
    with pytest.raises(ConfigError, match=r"raised RuntimeError.*harness_database_url"):
        Adapters(sessions=get_engine).create_database()
