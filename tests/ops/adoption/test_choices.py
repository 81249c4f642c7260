"""The changes that `harness adopt` offers, and the handlers that it reports for giving up silently."""

import ast
import asyncio
import logging
import textwrap
from urllib.request import urlopen

import pytest
from celery import Celery, Task

from harness.ops.adoption.concerns import DIRECT_CALLS, OTHER_ENGINE
from harness.ops.adoption.error_handling import find_giving_up
from harness.ops.adoption.profile import Profile
from harness.ops.adoption.report import build_report
from harness.ops.adoption.source import get_function, get_version
from harness.ops.cli.adopt import _drop_fallback, _print_report
from tests.ops.adoption.advice import read_advice

app = Celery("choices", set_as_current=False)
log = logging.getLogger(__name__)


def advise(task, **changes):
    """Return the report after one run that awaited an INSERT on the harness's engine."""
    values = {"runs": 1, "commits": 1, "max_commits": 1, "writing_runs": 1, "databases": ["postgresql://db/shop"]}
    values |= {"engines": ["sessions"], "transactions": {"shop.py:1": ["INSERT usage", "awaited"]}}
    return build_report(task, Profile(version=get_version(get_function(task)), **values | changes), None)


def list_names(report):
    return [choice.name for choice in report.choices]


async def save(session):
    try:
        await session.commit()
    except OSError:
        await session.rollback()
        raise


@app.task(shared=False, name="meter")
def meter(session):
    return asyncio.run(save(session))


@app.task(shared=False, name="refresh")
def refresh(url):
    urlopen(url)


def test_task_with_a_call_gets_both_answers_and_its_released_fields_stay_cautious(capsys):
    report = advise(refresh)
    safe, cautious = report.choices
    assert safe.options == {"atomic": "False"}
    assert cautious.options == report.options == {"atomic": "False", "effects": '"external"', "retry": "()"}
    assert cautious.change == report.change
    _print_report(report)
    assert read_advice(capsys.readouterr().out, "refresh").splitlines() == [*safe.change, *safe.outcomes.values()]


def test_coroutine_with_one_commit_is_awaited_in_one_transaction(capsys):
    report = advise(meter)
    _print_report(_drop_fallback(report))
    printed = capsys.readouterr().out
    assert read_advice(printed, "meter").splitlines()[2:7] == [
        "+@app.task(shared=False, name='meter', base=JobTask, defer_commits=True, retry=())",
        "-def meter(session):",
        "+async def meter(session):",
        "-    return asyncio.run(save(session))",
        "+    return await save(session)",
    ]
    assert "atomic=False" not in printed
    assert (report.level, list(report.gains)) == ("non_atomic", ["one_transaction"])


@pytest.mark.parametrize(
    "changes",
    [
        {"engines": []},
        {"engines": ["other", "sessions"]},
        {"writing_runs": 0},
        {"failures_after_commit": 1},
        {"effects": {"cache": ["shop.py:1"]}},
        {"pools": ["gevent"]},
        {"transactions": {"shop.py:1": ["INSERT usage", "awaited", "autocommit"]}},
    ],
)
def test_observed_doubt_keeps_the_commit_and_says_that_writes_can_repeat(changes):
    [choice] = advise(meter, **changes).choices
    assert choice.name == "own_commits"
    assert "does not deduplicate" in choice.outcomes["writes"]


def test_task_on_a_second_engine_is_told_what_one_transaction_needs():
    assert advise(meter, engines=["other"]).warnings == [OTHER_ENGINE, DIRECT_CALLS.format(name="meter")]


def test_change_to_async_def_says_how_to_keep_direct_calls_working(capsys):
    _print_report(_drop_fallback(advise(meter)))
    assert "a direct call of meter() or meter.run() does nothing unless it is awaited" in capsys.readouterr().out


class TimedTask(Task):
    def __call__(self, *args):
        return super().__call__(*args)


@app.task(shared=False, base=TimedTask)
def wrapped(session):
    asyncio.run(save(session))


@app.task(shared=False)
def runs_two_loops(session):
    asyncio.run(session.connection())
    asyncio.run(save(session))


@app.task(shared=False)
def runs_in_inner_function(session):
    def run():
        asyncio.run(save(session))

    run()


@app.task(shared=False)
def records_its_failure(session, orders):
    try:
        asyncio.run(save(session))
    except OSError:
        orders.mark_failed()
        raise


@pytest.mark.parametrize("task", ["wrapped", "runs_two_loops", "runs_in_inner_function", "records_its_failure"])
def test_coroutine_that_needs_more_than_an_await_keeps_its_commit(task):
    assert list_names(advise(globals()[task])) == ["own_commits"]


@app.task(shared=False, bind=True)
def gives_up(self, session):
    try:
        asyncio.run(save(session))
    except OSError as error:
        if self.request.retries < 3:
            raise self.retry(exc=error) from error
        log.error("Giving up")


def test_task_that_gives_up_is_worth_an_edit_before_it_has_ever_failed():
    report = build_report(gives_up, None)
    [warning] = report.warnings
    assert list(report.gains) == ["gives_up"]
    assert f"test_choices.py:{get_function(gives_up).__code__.co_firstlineno + 4} and return normally" in warning


HANDLER = "try: work()\nexcept OSError as error:\n "
LOOP = "for attempt in range(3):\n try: return work()\n except OSError:\n  "


@pytest.mark.parametrize(
    ("body", "places"),
    [
        (HANDLER + "if self.request.retries >= 3: return log()\n raise self.retry()", 1),
        (HANDLER + "if tries < 3: self.retry()\n else: log()", 1),
        (HANDLER + "try: self.retry()\n except self.MaxRetriesExceededError: log()", 1),
        (HANDLER + "try: self.retry(exc=error)\n except OSError: log()", 1),
        ("try: work_with_tenacity()\nexcept RetryError: log()", 1),
        ("if self.request.retries >= 3: return log()\nif not work(): self.retry()", 1),
        ("if not work():\n if self.request.retries < 3: self.retry()\n log()", 1),
        (LOOP + "sleep()\nlog()", 1),
        (HANDLER + "self.retry()", 0),
        (HANDLER + "return self.retry()", 0),
        (HANDLER + "if self.request.retries < 3: self.retry()\n log()\n raise", 0),
        (HANDLER + "if self.request.retries >= 3: log()\n raise self.retry()", 0),
        (HANDLER + "try: self.retry(exc=error)\n except MaxRetriesExceededError: log()", 0),
        (LOOP + "if attempt == 2: raise", 0),
        (LOOP + "sleep()\nraise TimeoutError", 0),
        ("for row in range(3):\n try: work()\n except OSError: log()", 0),
    ],
)
def test_giving_up_is_found_unless_the_last_error_is_raised(body, places):
    [function] = ast.parse(f"def task(self):\n{textwrap.indent(body, ' ')}").body
    assert len(list(find_giving_up(function))) == places
