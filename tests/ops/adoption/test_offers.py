"""Which tasks `harness adopt` ranks, when it offers one transaction first, and the rehearsal that ends a report."""

import fcntl
import logging
from types import SimpleNamespace

import pytest
from celery import Celery

from harness.ops.adoption.concerns import LOGS_AND_RETURNS, SEES_EARLIER_COMMITS, STALE_LOCK
from harness.ops.adoption.profile import Profile
from harness.ops.adoption.report import build_report, build_report_from_profile, rank
from harness.ops.adoption.source import get_function, get_version
from harness.ops.cli.adopt import _drop_fallback, _print_report

app = Celery("offers", set_as_current=False)
log = logging.getLogger(__name__)
DJANGO = {"databases": ["django:default"], "engines": []}


def advise(task, **changes):
    """Return the report after one run that committed on the harness's connection."""
    values = {"runs": 1, "commits": 1, "max_commits": 1, "writing_runs": 1, "databases": ["postgresql://db/shop"]}
    values |= {"engines": ["sessions"], "transactions": {"shop.py:1": ["UPDATE accounts"]}} | changes
    profile = Profile(version=get_version(get_function(task)), **values)
    return build_report(task, profile, "default" if profile.uses_only_django else None)


def list_names(report):
    return [choice.name for choice in report.choices]


@pytest.fixture
def show(capsys):
    def run(report):
        _print_report(_drop_fallback(report))
        return capsys.readouterr().out

    return run


@app.task(shared=False, name="charge")
def charge(db, is_new):
    if is_new:
        db.commit()
    db.commit()


@app.task(shared=False, name="save")
def save(row):
    row.save()


@app.task(shared=False, name="save_quietly")
def save_quietly(row):
    try:
        row.save()
    except OSError:
        log.exception("Could not save")


@app.task(shared=False, name="save_loudly")
def save_loudly(row):
    try:
        row.save()
    except OSError:
        log.exception("Could not save")
        raise


@app.task(shared=False, name="metrics", rate_limit="1/s")
def metrics(): ...


@pytest.mark.parametrize("obstacle", [{"effects": {"file": ["shop.py:1"]}}, {"pools": ["eventlet"]}])
def test_task_that_was_seen_to_write_is_ranked_even_without_a_gain(obstacle):
    writer = advise(save, max_commits=2, **obstacle)
    assert (writer.gains, writer.choices) == ({}, [])
    assert [it.task for it in rank([build_report(metrics, None), writer])] == ["save", "metrics"]


def test_unranked_task_is_not_said_to_be_promoted(show):
    report = build_report(save, None)
    assert (report.level, rank([report])) == ("non_atomic", [])
    assert show(report).splitlines()[0].endswith(": can stay tracked")


@pytest.mark.parametrize("changes", [{}, {"sends": 1}])
def test_unseen_second_commit_puts_one_transaction_first_and_is_named(show, changes):
    report = advise(charge, **changes)
    assert list_names(report)[0] == "one_transaction"
    assert (report.level, report.choices[-1].change) == ("non_atomic", report.change)
    line = get_function(charge).__code__.co_firstlineno
    [warning] = report.warnings
    assert f"test_offers.py:{line + 3} and " in warning
    printed = show(report)
    assert printed.index("defer_commits=True") < printed.index("base=JobTask, atomic=False")


def test_second_commit_is_named_where_one_transaction_is_ruled_out():
    report = advise(charge, effects={"file": ["shop.py:1"]})
    assert list_names(report) == ["own_commits"]
    assert "takes the fence with it" in report.warnings[0]


@pytest.mark.parametrize("stack", [{}, DJANGO], ids=["sqlalchemy", "django"])
def test_offer_names_the_except_and_remains_once_that_raises(stack):
    report = advise(save_quietly, max_commits=2, **stack)
    place = f"test_offers.py:{get_function(save_quietly).__code__.co_firstlineno + 4} raise"
    [choice] = report.choices
    assert all(place in text for text in (choice.change[-1], report.warnings[0], report.gains["one_transaction"]))
    corrected = advise(save_loudly, max_commits=2, **stack)
    assert (list_names(corrected), corrected.warnings) == (["one_transaction"], [])


def retries_without_raise(self, row):
    try:
        row.save()
    except OSError as error:
        self.retry(exc=error)


def returns_retry(self, row):
    try:
        row.save()
    except OSError as error:
        return self.retry(exc=error)


def raises_only_some_errors(self, row):
    try:
        row.save()
    except OSError as error:
        if error.errno:
            raise
        log.exception("Could not save")


@pytest.mark.parametrize("stack", [{}, DJANGO], ids=["sqlalchemy", "django"])
@pytest.mark.parametrize(
    ("function", "swallows"), [(retries_without_raise, False), (returns_retry, False), (raises_only_some_errors, True)]
)
def test_except_is_named_only_if_it_can_end_without_an_error(stack, function, swallows):
    report = advise(app.task(function, bind=True, shared=False, lazy=False), max_commits=2, **stack)
    assert list_names(report) == ["one_transaction"]
    assert any("the except at" in warning for warning in report.warnings) == swallows


def test_swallowed_error_without_a_known_except_gets_no_offer():
    assert advise(save, max_commits=2, swallowed_errors=1).choices == []


def test_offer_warns_of_an_error_that_was_logged_in_unread_code():
    assert advise(save, max_commits=2, logged_errors=1).warnings == [LOGS_AND_RETURNS]


@pytest.mark.parametrize("effects", [{}, {"file": ["shop.py:1"]}])
@pytest.mark.parametrize("task", ["save", "save_quietly"])
def test_django_task_gets_no_advice_for_sqlalchemy(task, effects):
    report = advise(app.tasks[task], max_commits=2, effects=effects, **DJANGO)
    unimported = build_report_from_profile(task, report.observed)
    assert [it for it in ("SQLAlchemy", "defer_commits", "session.") if it in repr([report, unimported])] == []
    assert (SEES_EARLIER_COMMITS in report.warnings) == bool(effects)


def takes_redis_lock(redis):
    if not redis.set("key", 1, nx=True, ex=60):
        return


def locks_in_helper(redis):
    takes_redis_lock(redis)


def takes_advisory_lock(db):
    db.execute("SELECT pg_try_advisory_lock(1)")


def takes_file_lock(marker):
    fcntl.flock(marker, fcntl.LOCK_EX)


@pytest.mark.parametrize(
    ("function", "survives"),
    [(takes_redis_lock, True), (locks_in_helper, True), (takes_advisory_lock, False), (takes_file_lock, False)],
)
def test_only_a_lock_that_survives_a_kill_is_warned_of(function, survives):
    report = advise(app.task(function, shared=False, lazy=False))
    assert any(STALE_LOCK in warning for warning in report.warnings) == survives
    assert "timeout" not in report.concerns["lock"]


@app.task(shared=False, bind=True, autoretry_for=(OSError,))
def refund(self, refund, /, order, *rest, reason, note=None, **more): ...


def test_rehearsal_passes_the_required_arguments_and_ends_the_report(show):
    report = advise(refund)
    assert show(report).split()[-2:] == ["harness_worker.rehearse(prepare,", "observe)"]
    scope, sent = {}, []
    exec("\n".join(report.rehearsal), scope)

    def rehearse(prepare, observe):
        sent.append(signature := prepare())
        observe(*signature.args, **signature.kwargs)

    scope["test_refund_survives_every_fault"](SimpleNamespace(rehearse=rehearse))
    assert sent == [refund.s(..., ..., reason=...)]


def test_rehearsal_of_an_unimported_task_finds_it_by_name():
    source = "\n".join(build_report_from_profile("shop.send-mail", Profile(runs=1), None).rehearsal)
    compile(source, "test_shop.py", "exec")
    assert "current_app.tasks['shop.send-mail'].s(*arguments)" in source
