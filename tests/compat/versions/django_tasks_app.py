"""A Django project whose tasks run on `HarnessBackend`. It needs Django 6."""

import functools
import os

import django
import tenacity
from celery import Celery
from django.conf import settings
from django.db import connection
from django.tasks import signals, task
from sqlalchemy import make_url

from harness import Harness, Policy, RetryLater

BACKEND = "harness.contrib.django.backend.HarnessBackend"
url = make_url(os.environ["HARNESS_DATABASE_URL"])
default = {"NAME": url.database, "USER": url.username, "PASSWORD": url.password, "HOST": url.host, "PORT": url.port}
settings.configure(
    DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", **default}},
    TASKS={
        "default": {"BACKEND": BACKEND, "QUEUES": ["default", "unserved"]},
        "atomic": {"BACKEND": BACKEND, "OPTIONS": {"atomic": True, "retry": None}},
        "unique": {"BACKEND": BACKEND, "OPTIONS": {"unique": "{document}"}},
        "retrying": {"BACKEND": BACKEND, "OPTIONS": {"policy": Policy(wait=tenacity.wait_fixed(0), reason="tests")}},
        "invalid": {"BACKEND": BACKEND, "OPTIONS": {"status": False}},
        "immediate": {"BACKEND": "django.tasks.backends.immediate.ImmediateBackend"},
    },
    TIME_ZONE=os.environ.get("TZ", "UTC"),
    USE_TZ=os.environ.get("USE_TZ") != "0",
)
django.setup()
app = Celery("tests", broker=os.environ["BROKER_URL"])
app.conf.update(task_default_queue="jobs", worker_prefetch_multiplier=1)
harness = Harness(app, database="django", relay_poll=0.1, watch="off")


def note(result_id, text):
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO ledger (job_id, note) VALUES (%s, %s)", [result_id, text])


def note_signal(task_result, **_):
    if task_result.kwargs.get("observed"):
        note(task_result.id, task_result.status)


for signal in (signals.task_enqueued, signals.task_started, signals.task_finished):
    signal.connect(note_signal)


@task
def echo(*args, **kwargs):
    return args, kwargs


def with_greeting(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return function("hello", *args, **kwargs)

    return wrapper


@task
@with_greeting
def greet(greeting, name):
    return f"{greeting} {name}"


@task
def annotated(value: OnlyForTypeCheckers) -> OnlyForTypeCheckers:  # noqa: F821
    return value


@task
async def double(number):
    return 2 * number


@task(takes_context=True)
def fails(context, how="raise"):
    note(context.task_result.id, "written")
    if how == "exit":
        raise SystemExit(1)
    return object() if how == "return" else int("nine")


@task(takes_context=True)
def waits(context):
    while True:
        context.job.progress(1, 2)
        with connection.cursor() as cursor:
            cursor.execute("SELECT pg_sleep(0.05)")


@task(takes_context=True, backend="atomic")
def succeeds_second(context):
    note(context.task_result.id, str(context.attempt))
    assert succeeds_second.get_result(context.task_result.id).status == "RUNNING"
    if context.attempt == 1:
        raise RetryLater(0)


@task(takes_context=True, backend="atomic")
def blocks(context):
    note(context.task_result.id, "written")


def halve(number):
    return number / 2


wrapped = task(halve)


@task(backend="unique")
def reindex(document, version):
    return version


@task(takes_context=True, backend="retrying")
def flaky(context):
    return 1 / (context.attempt - 1)


@task(backend="immediate")
def declared_elsewhere():
    return os.getpid()


if django.VERSION >= (6, 1):

    @task(takes_context=True, job_options={"lock": "account:{account}"})
    def locks(context, account):
        with connection.cursor() as cursor:
            cursor.execute("SELECT name FROM core.holders WHERE job_id = %s ORDER BY 1", [context.task_result.id])
            return cursor.fetchone()[0]
