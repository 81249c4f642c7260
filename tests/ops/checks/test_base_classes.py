"""`inject-into-call` names the base classes whose `__call__` depends on the arguments that it receives."""

from contextlib import closing

import pytest
from celery import Celery, Task

from harness import Harness, JobTask
from harness.ops.checks.facts import Facts
from harness.ops.checks.run import CHECKS, run_check
from tests.ops.checks.base_classes import ReadsPosition, pay


class HasLocalNamedJob(JobTask):
    def __call__(self, *args, **kwargs):
        job, *_ = args
        return job, super().__call__(*args, **kwargs)


class NamesSentParameter(Task):
    def __call__(self, account, *args, **kwargs):
        return super().__call__(account, *args, **kwargs)


class NamesSession(Task):
    def __call__(self, db, account):
        return super().__call__(db, account)


class PassesOn(JobTask):
    def __call__(self, *args, **kwargs):
        return kwargs.get("tenant"), self.run(*args, **kwargs)


class Explicit(ReadsPosition):
    inject_into_call = False


def ping(account: int) -> None: ...


def find(handler=pay, task_cls=None, **options):
    with (
        Celery("bases", broker="memory://", set_as_current=False, task_cls=task_cls) as app,
        closing(Harness(app, database_url="postgresql://127.0.0.1:1/unused")) as harness,
    ):
        harness.job(name="it", shared=False, **options)(handler)
        [finding] = run_check(CHECKS["inject-into-call"], Facts(harness, harness.settings))
        return finding


@pytest.mark.parametrize(
    ("base", "received"),
    [(ReadsPosition, "only the sent"), (HasLocalNamedJob, "the injected"), (NamesSentParameter, "only the sent")],
)
def test_class_that_reads_positions_is_named(base, received):
    finding = find(base=base)
    assert finding.verdict == "warning"
    assert f"{base.__name__}.__call__ reads its positional arguments, and receives {received}" in finding.what


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"base": PassesOn},
        {"base": NamesSession},
        {"base": Explicit},
        {"base": ReadsPosition, "inject_into_call": True},
        {"base": ReadsPosition, "handler": ping},
        {"task_cls": NamesSentParameter},
    ],
    ids=["default", "passes on", "names session", "explicit", "option", "nothing injected", "app's task class"],
)
def test_unambiguous_class_passes(options):
    assert find(**options).verdict == "ok"
