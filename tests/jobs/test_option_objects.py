"""Options are declared once, and slips in their names and values do not go unnoticed."""

import logging
import time
from uuid import uuid4

import pytest
from celery import Celery, Task

from harness import Harness, JobTask, UsageError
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
        def before_start(self, *args):
            return getattr(self, "locks", None)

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

    class OwnLock(PerAccount):
        def before_start(self, *args):
            return self.lock

    assert define(base=PerAccount).spec.lock((7,), {}) == "a:7"
    assert define(base=OwnLock).spec.lock is None


def test_new_name_is_an_option_in_decorator_and_on_job_class(read_new):
    assert read_new(audited=True) is True
    assert read_new(base=type("Base", (JobTask,), {"audited": True})) is True
    assert read_new() is False


def test_new_name_with_another_type_only_warns(read_new, caplog):
    assert read_new(audited="monthly") is False
    assert "audited='monthly' is treated as the application's attribute" in caplog.text


def test_new_name_is_never_an_option_on_plain_class(read_new, caplog):
    plain = type("Plain", (Task,), {"audited": True})
    assert read_new(base=plain) is False
    assert not caplog.text
    assert read_new(base=plain, audited=True) is False
    assert "It belongs to Plain" in caplog.text


def test_new_name_that_the_handler_reads_stays_its_own(define, caplog):
    """Taken for the option, this constant key would merge all imports into one."""
    harness = define().harness

    @harness.job(bind=True, shared=False, unique="email")
    def import_users(task, file: str):
        return task.unique

    class ImportOrders(JobTask):
        unique = "number"

        def run(self, file: str):
            return self.unique

    for job in (import_users, harness.app.register_task(ImportOrders())):
        assert job.spec.unique is None
        assert f"unique={job.unique!r} is treated as the application's attribute" in caplog.text


def test_new_name_that_a_job_class_reads_stays_its_own(read_new, caplog):
    class Auditing(JobTask):
        def before_start(self, *args):
            return getattr(self, "audited", False)

    assert read_new(base=Auditing, audited=True) is False
    assert "It belongs to Auditing" in caplog.text


def test_near_miss_of_new_name_only_warns(read_new, caplog):
    assert read_new(audit=True) is False
    assert "did you mean audited=" in caplog.text


def test_option_does_not_share_a_transaction_unless_it_says_so(read_new):
    with pytest.raises(UsageError, match="audited= cannot be combined with together= or Batch"):
        read_new(audited=True, together=5)
