"""`harness adopt`: observations, source hints and the suggested change."""

import asyncio
import fcntl
import os
import smtplib
import subprocess
import threading
from urllib.request import urlopen

import pytest
from celery import Celery, Task
from celery.exceptions import Ignore
from sqlalchemy import NullPool, create_engine, event, text
from sqlalchemy.orm import Session

from harness import Harness
from harness.core.errors import ConfigError
from harness.ops.adoption import observer, source
from harness.ops.adoption.observation import OBSERVED, Observation
from harness.ops.adoption.profile import Collector, Profile
from harness.ops.adoption.report import build_report
from harness.ops.cli import adopt
from harness.runtime import Runtime

app = Celery("adopt", set_as_current=False)


class TenantTask(Task):
    pass


class ChargeTask(Task):
    acks_late = False


SHARED = {"shared": False, "acks_late": False}


@app.task(name="credit", base=TenantTask, shared=False, acks_late=True)
def credit(db, points: int):
    db.commit()


@app.task(name="debit", shared=False)
def debit(row):
    row.save()


@app.task(name="charge", shared=False, acks_late=False)
def charge(row):
    row.save()


@app.task(name="charge_by_base", shared=False, base=ChargeTask)
def charge_by_base(row):
    row.save()


@app.task(name="charge_by_options", **SHARED)
def charge_by_options(row):
    row.save()


@app.task(
    name="poll",
    shared=False,
    bind=True,
    expires=60,
    countdown=5,
    ignore_results=True,
    acks_late=True,
    reject_on_worker_lost=False,
)
def poll(self):
    raise self.retry()


def observed(name, **more):
    """Return the profile of a run that made one write through Django."""
    version = source.get_version(source.get_function(app.tasks[name]))
    values = {"runs": 1, "commits": 1, "writing_runs": 1, "databases": ["django:default"], "version": version}
    return Profile(**values | more)


def promote(report):
    """Apply a report's change to an empty function, and return the job."""
    added = [line[1:] for line in report.change if line.startswith("+")]
    scope = globals() | {"app": Celery("promoted", set_as_current=False)}
    exec("\n".join([*added, "def handler(*args): ..."]), scope)
    job = scope["app"].tasks[report.task]
    assert (job.is_job, job.refusal) == (True, None)
    return job


def fetch(url):
    return urlopen(url)


def through_helper(url):
    fetch(url)


def mails():
    smtplib.SMTP("localhost")


def imports_locally(url):
    from requests import post as send

    send(url)


def locks(redis):
    with redis.lock("secret-key"):
        pass


def locks_by_hand(redis):
    redis.set("secret-key", 1, nx=True)


class Invoice:
    def settle_invoice(self, redis):
        locks(redis)


def through_method(invoice):
    invoice.settle_invoice(None)


def loops(rows):
    for row in rows:
        row.save()


def swallows(row):
    try:
        row.save()
    except KeyError:
        return


def records_failure(row):
    try:
        row.check()
    except KeyError:
        row.save()
        raise


def retries_after_write(self, rows):
    rows.update(state="waiting")
    self.retry()


HANDLERS = {"fetch": fetch}


def dispatches(kind):
    HANDLERS[kind]("url")


def looks_up(plugin, name):
    handler = getattr(plugin, name)
    handler()


def defers(transaction):
    transaction.on_commit(mails)


def deletes(path):
    os.remove(path)


def converts(path):
    subprocess.run(["convert", path])


def runs_coroutine(coroutine):
    asyncio.run(coroutine)


def pages(self, page):
    self.retry(args=[page + 1])


def replaces(self):
    self.replace(None)


def ignores():
    raise Ignore


def takes_session(session: Session): ...


def harmless(user, values):
    user.unblock_user(user.wall_clock())
    for value in values:
        values.update(value)
    harmless(user, [])


@pytest.mark.parametrize(
    ("function", "concerns"),
    [
        (through_helper, ["network"]),
        (mails, ["network"]),
        (imports_locally, ["network"]),
        (locks, ["lock", "cache"]),
        (locks_by_hand, ["lock", "cache"]),
        (loops, ["write_in_loop"]),
        (swallows, ["swallowed_error"]),
        (records_failure, ["write_then_raise"]),
        (retries_after_write, ["write_then_raise"]),
        (dispatches, ["network", "dynamic_call"]),
        (looks_up, ["dynamic_call"]),
        (defers, ["network", "on_commit"]),
        (deletes, ["file"]),
        (converts, ["subprocess"]),
        (runs_coroutine, ["coroutine"]),
        (pages, ["retry_arguments"]),
        (ignores, ["ignore"]),
        (harmless, []),
    ],
)
def test_source_reveals_concerns(function, concerns):
    report = build_report(app.task(function, shared=False, lazy=False, autoretry_for=(OSError,)), None)
    assert list(report.concerns) == concerns
    assert report.status == ("review" if concerns else "unobserved")
    assert (report.options["atomic"], report.options["retry"]) == ("False", "()")
    assert "secret-key" not in repr(report)


def test_task_that_sends_through_another_app_needs_review():
    shared = Celery("worker", set_as_current=False).task(harmless, shared=False, lazy=False)
    assert list(build_report(shared, Profile(runs=1, sends=1)).concerns) == ["other_app"]


@pytest.mark.parametrize(
    ("function", "options", "concern"),
    [
        (replaces, {"bind": True}, "replace"),
        (takes_session, {}, "injected"),
        (harmless, {"Request": "tests.rigs.workers:Worker"}, "request"),
        (harmless, {"countdown": 5}, "option"),
        (harmless, {"ignore_results": True}, "option"),
        (harmless, {"policy": "strict"}, "option"),
    ],
)
def test_task_that_a_job_would_reject_stays_tracked(function, options, concern):
    task = Celery("other", set_as_current=False).task(function, shared=False, lazy=False, **options)
    report = build_report(task, None)
    assert (report.level, report.change, list(report.concerns)) == ("tracked", [], [concern])


def test_one_transaction_is_recommended_on_evidence():
    report = build_report(app.tasks["debit"], observed("debit"))
    assert (report.status, report.level, report.options) == ("ready", "job", {"retry": "()"})
    promote(report)


@pytest.mark.parametrize(
    ("changes", "concern"),
    [
        ({"writing_runs": 0}, "no_evidence"),
        ({"effects": {"file": ["tasks.py:1"]}}, "file"),
        ({"pools": ["prefork", "gevent"]}, "gevent"),
        ({"functions": [f"{__name__}:looks_up"]}, "dynamic_call"),
        ({"functions": [f"{__name__}:deletes"]}, "file"),
        ({"databases": ["django:other"]}, "other_connection"),
        ({"databases": ["postgresql://db/shop"]}, "commit"),
        ({"transactions": {"tasks.py:1": ["INSERT rows", "repeated"]}}, "write_in_loop"),
    ],
)
def test_doubt_keeps_the_commits(changes, concern):
    report = build_report(app.tasks["debit"], observed("debit", **changes))
    assert (report.status, report.level, list(report.concerns)) == ("review", "non_atomic", [concern])
    assert report.options == {"atomic": "False", "retry": "()"}


@pytest.mark.parametrize(
    "changes",
    [
        {"version": ""},  # earlier releases did not observe network calls
        {"version": "edited:1"},
        {"effects": {"concurrency": ["tasks.py:1"]}},
    ],
)
def test_task_whose_effects_may_be_unseen_is_not_rerun(changes):
    report = build_report(app.tasks["debit"], observed("debit", **changes))
    assert report.options == {"atomic": "False", "effects": '"external"', "retry": "()"}
    assert report.external_reason


def test_task_on_a_pool_without_jobs_stays_tracked():
    report = build_report(app.tasks["debit"], observed("debit", pools=["eventlet"]))
    assert (report.level, list(report.concerns), report.gains) == ("tracked", ["pool"], {})


@pytest.mark.parametrize(
    ("statement", "options", "gains"),
    [
        ("INSERT INTO t VALUES (1)", {}, []),
        ("INSERT INTO t VALUES (1)", {"acks_late": True}, ["writes_twice"]),
        ("INSERT INTO t VALUES (1) ON CONFLICT DO NOTHING", {"acks_late": True}, []),
        ('UPDATE "t" SET "n" = ("t"."n" + 1)', {"autoretry_for": (OSError,)}, ["writes_twice"]),
        ('INSERT INTO t VALUES (1) ON CONFLICT("id") DO UPDATE SET "n" = EXCLUDED."n"', {"acks_late": True}, []),
        ("INSERT INTO t VALUES (1) ON CONFLICT (id) DO UPDATE SET n = t.n + 1", {"acks_late": True}, ["writes_twice"]),
        ("UPDATE t SET n = 1 WHERE n = 0", {"autoretry_for": (OSError,)}, []),
        ("SELECT advisory_lock(1)", {"rate_limit": "5/s"}, ["own_lock", "own_limiter"]),
    ],
)
def test_only_tasks_with_a_gain_are_worth_an_edit(statement, options, gains):
    observation = Observation(None)
    observation.executed(object(), "db", statement, autocommit=True)
    task = Celery("other", set_as_current=False).task(harmless, shared=False, lazy=False, **options)
    assert list(build_report(task, observation.finish(failed=False)).gains) == gains


def imports_in_bulk(rows):
    with threading.Lock():
        rows.objects.bulk_create([], ignore_conflicts=True)


def test_mutex_and_unobserved_bulk_insert_are_no_gain():
    assert build_report(app.task(imports_in_bulk, shared=False, lazy=False, acks_late=True), None).gains == {}


def cleans_this_host(marker):
    fcntl.flock(marker, fcntl.LOCK_EX | fcntl.LOCK_NB)


def test_file_lock_is_no_gain_but_rules_out_one_transaction():
    report = build_report(app.task(cleans_this_host, shared=False, lazy=False), None)
    assert (report.gains, list(report.concerns)) == ({}, ["lock"])


def test_observed_file_lock_is_no_gain():
    report = build_report(app.tasks["debit"], observed("debit", effects={"lock": ["shop.py:1"]}))
    assert (report.gains, list(report.concerns)) == ({}, ["lock"])


def test_method_of_an_unrelated_class_is_no_evidence():
    report = build_report(app.task(through_method, shared=False, lazy=False, acks_late=True), None)
    assert (report.source, report.gains) == ([], {})


def creates_order(orders):
    orders.objects.create(total=1)


def delegates(orders, redis):
    creates_order(orders)
    locks(redis)


@pytest.mark.parametrize(("function", "gains"), [(creates_order, ["writes_twice"]), (delegates, [])])
def test_unobserved_task_is_ranked_only_on_its_own_body(function, gains):
    assert list(build_report(app.task(function, shared=False, lazy=False, acks_late=True), None).gains) == gains


def test_gain_says_what_was_seen():
    report = build_report(app.tasks["credit"], observed("credit", transactions={"tasks.py:1": ["INSERT orders"]}))
    assert report.gains["writes_twice"] == "It inserts into orders, and may run twice because it acknowledges late."


@pytest.mark.parametrize(
    ("facts", "version", "calls"),
    [
        (["guard=django"], {}, ['harness.once("step-1")']),
        (["key={row.pk}", "loop=for"], {}, [None]),
        ([], {}, [None]),  # earlier releases overlooked some loops
        (["guard=django"], {"version": "edited:1"}, [None]),
    ],
)
def test_only_a_current_observation_gives_a_call(facts, version, calls):
    site = ["at=tasks.py:1", "database=django:default", *facts]
    values = {"transactions": {"tasks.py:1": ["INSERT rows"]}, "sites": {"tasks.py:1": site}, "sends": 1, "ignored": 1}
    assert [it.call for it in build_report(app.tasks["debit"], observed("debit", **values, **version)).once] == calls


@pytest.mark.parametrize("template", ["lambda db: db.execute({!r})", "lambda db: db.run(lambda: db.execute({!r}))"])
def test_editing_a_statement_discards_the_evidence(template):
    assert len({source.get_version(eval(template.format(sql))) for sql in ("SELECT 1", "VACUUM", "VACUUM")}) == 2


def test_report_warns_that_a_job_leaves_no_dead_letter_for_a_swallowed_error():
    notes = adopt._explain([build_report(app.tasks["debit"], observed("debit", swallowed_errors=1))])
    assert any("track_swallowed does not apply to jobs" in note for note in notes)


def test_one_transaction_needs_the_harness_on_djangos_connection():
    assert list(build_report(app.tasks["debit"], observed("debit"), None).concerns) == ["no_database"]


def test_suggested_change_keeps_the_original_base_and_commits():
    report = build_report(app.tasks["credit"], observed("credit", databases=["postgresql://db/shop"]))
    assert report.options == {"atomic": "False", "retry": "()", "validate": "False"}
    assert isinstance(promote(report), TenantTask)


@pytest.mark.parametrize("name", ["charge", "charge_by_base", "charge_by_options"])
def test_task_that_chose_early_acknowledgement_is_not_rerun(name):
    report = build_report(app.tasks[name], observed(name))
    assert list(report.concerns) == ["at_most_once"]
    assert promote(report).effects == "external"


def test_retry_limit_and_expiry_are_preserved():
    report = build_report(app.tasks["poll"], None)
    assert report.options == {
        "atomic": "False",
        "effects": '"external"',
        "retry": "()",
        "max_retries": "3",
        "on_expired": '"drop"',
    }
    assert promote(report).reject_on_worker_lost


def test_once_goes_at_the_start_under_zope_sqlalchemy():
    zope, transaction = pytest.importorskip("zope.sqlalchemy"), pytest.importorskip("transaction")
    engine, manager = create_engine("sqlite://", poolclass=NullPool), transaction.TransactionManager()

    def quarantine():
        with Session(engine) as session, manager:
            zope.register(session, transaction_manager=manager, initial_state="changed")
            session.execute(text("CREATE TABLE events (id int)"))

    task = app.task(quarantine, shared=False, lazy=False)
    observation = Observation(None, __name__, "quarantine")
    for name, listener in observer._ENGINE_LISTENERS.items():
        event.listen(engine, name, listener)
    token = OBSERVED.set(observation)
    quarantine()
    OBSERVED.reset(token)
    engine.dispose()
    report = build_report(task, observation.finish(failed=False))
    [repeatable] = report.once
    assert (report.level, repeatable.location) == ("non_atomic", report.location)
    assert "transaction manager" in repeatable.advice


def test_long_profile_reaches_the_collector():
    transactions = {f"{'folder/' * 30}tasks.py:{line}": ["INSERT rows"] for line in range(20)}
    sent, collector = observed("debit", transactions=transactions, effects={"file": ["tasks.py:1"]}), Collector()
    collector.send("debit", sent)
    collector.save(None, force=True)  # without a database, it keeps what it has read
    assert collector._profiles == {"debit": sent}


def test_saving_many_profiles_takes_no_more_statements_than_saving_one(database, state):
    runtime = Runtime.of(Harness(Celery("saver", set_as_current=False), database_url=database).app)
    collector, statements = Collector(), []
    event.listen(runtime.shared.database.engine, "before_cursor_execute", lambda *call: statements.append(call[2]))

    def save(tasks):
        statements.clear()
        for number in range(tasks):
            collector.send(f"task-{number}", Profile(runs=number + 1))
        collector.save(runtime, force=True)
        return len(statements)

    save(1)  # the first one also connects
    assert save(30) == save(1)
    stored = dict(state.sql("SELECT task, (profile->>'runs')::int FROM core.task_profiles"))
    assert stored == {f"task-{number}": number + 1 for number in range(30)} | {"task-0": 3}
    runtime.shared.database.engine.dispose()


@pytest.mark.parametrize(
    ("statement", "commits"),
    [
        ("/* view */ update t set a = 1", 1),
        ("WITH gone AS (DELETE FROM t RETURNING *) SELECT 1", 1),
        ("WITH a AS (SELECT 1) SELECT * FROM t FOR UPDATE NOWAIT", 0),
        ("INSERT INTO django_celery_results_taskresult VALUES (1)", 0),
    ],
)
def test_only_application_writes_count_as_commits(statement, commits):
    observation = Observation(None)
    observation.executed(object(), "db", statement, autocommit=True)
    assert observation.finish(failed=False).commits == commits


def test_track_rejects_a_bare_string():
    harness = Harness(Celery("shop", set_as_current=False), database_url="postgresql://", track="*")
    with pytest.raises(ConfigError, match="list of task name patterns"):
        _ = harness.settings
