"""Build the same application in each mode, for the producer and for the worker."""

import os
from typing import TYPE_CHECKING, NamedTuple

from celery import Celery, Task, current_task, signals
from sqlalchemy import create_engine, make_url
from sqlalchemy.orm import Session, sessionmaker

from harness import Harness, JobTask
from tests.compat.differential.catalogue import CASES, Row, observe

if TYPE_CHECKING:
    from shop.models import OrderId  # noqa: F401


class Mode(NamedTuple):
    #: Arguments of `Harness`, or None for plain Celery.
    harness: dict | None
    jobs: bool
    #: Whether jobs keep the plain task's body, which opens and commits its own session.
    own_sessions: bool = False
    atomic: bool = True


MODES = {
    "plain": Mode(None, jobs=False),
    "sessions": Mode({}, jobs=True, own_sessions=True),
    "non_atomic": Mode({}, jobs=True, own_sessions=True, atomic=False),
    "tracked": Mode({"track": ["*"]}, jobs=False),
    "single": Mode({"bundle": 1}, jobs=True),
    "bundled": Mode({}, jobs=True),
}


def make_app(mode, profile, broker, database):
    mode = MODES[mode]
    app = Celery("differential", broker=broker, set_as_current=False)
    app.conf.update(task_default_queue="jobs", task_acks_late=True, worker_prefetch_multiplier=32)
    if profile == "production":
        app.conf.update(result_backend=broker, worker_send_task_events=True, worker_max_tasks_per_child=10_000)
    sessions = sessionmaker(create_engine(make_url(database).set(drivername="postgresql+psycopg2")))
    if mode.own_sessions:
        app.conf.harness_sessions = sessions
    if mode.harness is not None:
        Harness(app, service="differential", database_url=database, relay_poll=0.1, **mode.harness)
    for case in CASES:
        register(
            app, case, mode, build_job(case) if mode.jobs and not mode.own_sessions else build_task(case, sessions)
        )

    def inner_job(session: Session, key):
        session.add(Row(key=key, note="inner"))

    def inner_task(key):
        with sessions.begin() as session:
            inner_job(session, key)

    def upper(key):
        return key.upper()

    inner = inner_job if mode.jobs and mode.atomic else inner_task
    for name, function in {"inner": inner, "upper": upper}.items():
        options = {"base": JobTask, "atomic": mode.atomic} if mode.jobs else {}
        app.task(name=name, shared=False, **options)(function)
    return app


def build_job(case):
    def function(session: Session, key: str, value=None, tenant: str = "none", limit: int = 3):
        return case.run(current_task, session, key, value, tenant, limit)

    def bound(self, key: str, session: Session, value=None, tenant: str = "none"):
        return case.run(self, session, key, value, tenant)

    def starred(key, value=None, *args, session: Session, **kwargs):
        return case.run(current_task, session, key, value, args, kwargs)

    return {"function": function, "starred": starred}.get(case.style, bound)


def build_task(case, sessions):
    def run(task, *values):
        with sessions.begin() as session:
            return case.run(task, session, *values)

    def function(key: str, value=None, tenant: str = "none", limit: int = 3):
        return run(current_task, key, value, tenant, limit)

    def bound(self, key: str, value=None, tenant: str = "none"):
        return run(self, key, value, tenant)

    def starred(key, value=None, *args, **kwargs):
        return run(current_task, key, value, args, kwargs)

    return {"function": function, "starred": starred}.get(case.style, bound)


def register(app, case, mode, function):
    function.__annotations__["value"], _, job_options = case.hint
    function, base = case.decorator(function), case.base
    options = {"name": case.name, "max_retries": 1, "autoretry_for": (ConnectionError,), "default_retry_delay": 0}
    if mode.jobs:
        base = JobTask if base is Task else type(base.__name__, (base, JobTask), {})
        options |= {"retry": (), **job_options}  # by default, a job also retries errors that Celery would not
        options |= {"defer_commits": mode.own_sessions} if mode.atomic else {"atomic": False}
    if case.style == "class":
        app.register_task(type(case.name, (base,), {"run": function, **options})())
    else:
        app.task(base=base, bind=case.style == "bound", shared=False, **options)(function)


def install_observers():
    """Initialise Sentry and connect signal receivers, as a production worker has them."""
    import sentry_sdk

    from tests.rigs.apps.observed import SENTRY

    class Recorder(sentry_sdk.transport.Transport):
        def capture_envelope(self, envelope):
            if event := envelope.get_event():
                tags = event.get("tags", {})
                observe(tags.get("job_id") or tags.get("celery_task_id", ""), "sentry", event["level"])

    def record(signal, sender, task_id=None, state=None, **_):
        observe(task_id or sender.request.id, "signals", signal.name, state)

    sentry_sdk.init(
        "http://key@127.0.0.1:1/1", transport=Recorder, data_collection={"stack_frame_variables": False}, **SENTRY
    )
    for name in ("task_prerun", "task_postrun", "task_success", "task_retry", "task_failure"):
        getattr(signals, name).connect(record, weak=False)


if "DIFFERENTIAL_MODE" in os.environ:
    if os.environ["DIFFERENTIAL_PROFILE"] == "production":
        install_observers()
    names = ("DIFFERENTIAL_MODE", "DIFFERENTIAL_PROFILE", "BROKER_URL", "HARNESS_DATABASE_URL")
    app = make_app(*(os.environ[name] for name in names))
