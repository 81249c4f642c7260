"""Options are declared once, and slips in their names and values do not go unnoticed."""

import logging
import time
from uuid import uuid4

import pytest
from celery import Celery, Task

from harness import Harness, JobTask, Limit, UsageError
from harness.jobs.options.option import NewOption, no_fields
from harness.options import OPTIONS


def credit(a: int, b: int = 0): ...


@pytest.fixture
def define():
    app = Celery(broker="memory://", set_as_current=False)
    harness = Harness(app, database_url="postgresql:///none")
    yield lambda **given: harness.job(name=f"job-{uuid4()}", shared=False, **given)(credit)
    app.close()


@pytest.fixture
def read_new(define, monkeypatch, caplog):
    """Register an option named `audited`, and return a function that gives its value for a definition."""
    option = NewOption(name="audited", type=bool, default=False, expected="True or False", doc="", fields=no_fields)
    monkeypatch.setattr(Harness, "get_job_options", lambda: (*OPTIONS, option))
    caplog.set_level(logging.WARNING, "harness")
    return lambda **given: option.read(define(**given))


def test_every_option_is_documented():
    assert all(f"- `{option.name}`: " in JobTask.__doc__ for option in OPTIONS)


@pytest.mark.parametrize(
    ("given", "meant"),
    [
        ({"locks": "a:{a}"}, "lock"),
        ({"locks": "nightly"}, "lock"),
        ({"locks": ["a:{a}", "b:{b}"]}, "lock"),
        ({"lcok": "a:{a}"}, "lock"),
        ({"Lock": "a:{a}"}, "lock"),
        ({"lok": lambda a: a}, "lock"),
        ({"retyr": (ValueError,)}, "retry"),
        ({"retrys": ()}, "retry"),
        ({"on_daed": "block"}, "on_dead"),
        ({"send_on_comit": True}, "send_on_commit"),
    ],
)
def test_slip_in_name_is_rejected(define, given, meant):
    with pytest.raises(UsageError, match=f"did you mean {meant}="):
        define(**given)


def test_similar_names_of_the_application_are_accepted(define):
    class Locking(Task):
        locks = None

    for given in ({"clock": time.time}, {"block": "a"}, {"locks": {}}, {"locks": 3}, {"loc": "eu"}):
        assert define(**given).spec.lock is None
    assert define(base=Locking, locks="a:{a}").spec.lock is None


@pytest.mark.parametrize("name", ["send_on_commit", "inject_into_call", "validate", "defer_commits"])
@pytest.mark.parametrize("value", ["false", "False", "no", "0"])
def test_string_that_says_false_is_rejected(define, name, value):
    with pytest.raises(UsageError, match=f"{name}='{value}': it must be True"):
        define(**{name: value})


@pytest.mark.parametrize("value", [0, 1, "true", "", None])
def test_flag_that_means_what_it_says_keeps_working(define, value):
    assert define(send_on_commit=value).send_on_commit == value


def test_lock_template_is_inherited_from_job_class(define):
    class PerAccount(JobTask):
        lock = "a:{a}"

    class ReadsLock(PerAccount):
        def before_start(self, *args):
            print(self.lock)

    assert define(base=PerAccount).spec.lock((7,), {}) == "a:7"
    assert define(base=ReadsLock).spec.lock((7,), {}) == "a:7"


@pytest.mark.parametrize(("parent", "key"), [(Task, "a:{a}"), (JobTask, "nightly")])
def test_inherited_lock_that_may_be_an_attribute_is_rejected(define, parent, key):
    with pytest.raises(UsageError, match="lock is a job option, and also an attribute of Base"):
        define(base=type("Base", (parent,), {"lock": key}))
    assert define(base=type("Base", (parent,), {"lock": object()})).spec.lock is None


def test_new_name_is_an_option_in_decorator_and_on_job_class(read_new):
    assert read_new(audited=True) is True
    assert read_new(base=type("Base", (JobTask,), {"audited": True})) is True
    assert read_new() is False


def test_option_does_not_share_a_transaction_unless_it_says_so(read_new):
    with pytest.raises(UsageError, match="audited= cannot be combined with together= or Batch"):
        read_new(audited=True, together=5)


@pytest.mark.parametrize(
    ("given", "problem"),
    [
        ({"atomic": "false"}, "atomic='false': it must be True or False"),
        ({"status": "beta"}, "If it is your own attribute, rename it"),
        ({"atomc": False}, "did you mean atomic="),
        ({"uniqe": "{a}"}, "did you mean unique="),
        ({"staus": True}, "did you mean status="),
        ({"limit": Limit("mail", concurrency=1)}, "did you mean limits="),
        ({"unique": "email"}, r"confirm it with unique=Unique\('email'\)"),
        ({"base": type("Plain", (Task,), {"atomic": False})}, "also an attribute of Plain"),
        ({"base": type("Plain", (Task,), {"status": "beta"}), "status": True}, "also an attribute of Plain"),
        ({"can_replay": lambda arguments: True}, r"cannot be called with \(session, arguments\)"),
    ],
)
def test_option_that_would_not_apply_is_rejected(define, given, problem):
    with pytest.raises(UsageError, match=problem):
        define(**given)


@pytest.mark.parametrize(
    "own", [{"status": "beta"}, {"status": lambda self: 1}, {"atomic": True}, {"limits": {"a": 1}}, {"limits": None}]
)
def test_attribute_of_a_plain_class_that_cannot_set_the_option_stays(define, own):
    spec = define(base=type("Plain", (Task,), own)).spec
    assert (spec.atomic, spec.status, spec.limits) == (True, False, ())


def test_reading_an_option_does_not_turn_it_off(define):
    @define().harness.job(bind=True, shared=False, unique="{file}")
    def import_users(task, file: str):
        print(task.unique)

    assert import_users.spec.unique.key == "{file}"


@pytest.mark.parametrize("hook", ["before_start", "on_success", "on_retry", "on_failure", "after_return"])
def test_async_hook_is_rejected(define, hook):
    async def never_awaited(*args): ...

    with pytest.raises(UsageError, match=f"{hook} is an async def"):
        define(base=type("Base", (JobTask,), {hook: never_awaited}))
    assert define(base=type("Base", (JobTask,), {hook: lambda *args: None})).is_job


def test_attribute_that_is_more_than_a_slip_from_an_option_is_accepted(define):
    assert define(base=type("Base", (JobTask,), {"automatic": False}), unique_key="{a}").spec.atomic
