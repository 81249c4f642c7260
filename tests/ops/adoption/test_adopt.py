"""`harness adopt` reports what was observed, ranks the tasks and gives each one next step."""

import json
import socket
from contextlib import closing
from types import SimpleNamespace

import pytest
from celery import Celery, signals
from celery.app.trace import build_tracer
from click.testing import CliRunner
from sqlalchemy import create_engine, text

from harness import Harness
from harness.core.errors import ConfigError
from harness.db.errors import DatabaseUnavailable
from harness.ops.adoption.observer import Observer
from harness.ops.adoption.profile import Profile
from harness.ops.adoption.report import ASK, REVIEW
from harness.ops.cli.service import adopt
from harness.runtime import Runtime
from tests.project.docs.pages import PAGES

WRITES = {"runs": 1, "commits": 1, "max_commits": 1, "writes": ["UPDATE accounts"]}
DJANGO = WRITES | {"databases": ["django:default"]}
SQLALCHEMY = WRITES | {"databases": ["postgresql://db/shop"]}
#: A profile as a worker of 0.12 has stored it.
RELEASED = {
    **dict.fromkeys(["failures", "failures_after_commit", "swallowed_errors", "advisory_locks", "sends"], 0),
    **dict.fromkeys(["retries", "ignored", "expiring", "logged_errors", "max_earlier_commits"], 0),
    **dict.fromkeys(["runs", "commits", "writing_runs", "version_runs"], 3),
    "max_commits": 1,
    "seconds": 0.03,
    "max_seconds": 0.02,
    "sent_tasks": [],
    "databases": ["postgresql://db/shop"],
    "effects": {},
    "functions": ["shop:credit"],
    "version": "5e1f09aa:12",
    "transactions": {"shop.py:15": ["increment", "UPDATE accounts", "UPSERT totals"]},
    "sites": {"shop.py:15": ["at=shop.py:14", "database=postgresql://db/shop", "guard=session", "is_open=yes"]},
    "busy_lines": [],
    "pools": ["prefork"],
    "engines": ["sessions"],
}


def credit(account, *, points, note=""): ...


class Shop:
    """An app, and what its workers have stored."""

    def __init__(self, harness):
        self.harness, self.app = harness, harness.app
        self.profiles, self.crashes = {}, {}

    def define(self, name, profile=None, function=credit, **options):
        if profile is not None:
            self.profiles[name] = profile
        return self.app.task(function, name=name, shared=False, lazy=False, **options)

    def observe(self, task):
        """Run a task under Celery's tracer, and store its profile."""
        profile = Profile()
        watching = Observer([task], SimpleNamespace(send=lambda _, run: profile.add(vars(run))))
        try:
            build_tracer(task.name, task, app=self.app, propagate=True)("id", (), {}, {"id": "id"})
        finally:
            signals.task_prerun.disconnect(watching._start)
            signals.task_postrun.disconnect(watching._finish)
        self.profiles[task.name] = profile.merged_with({})

    def task_profiles(self):
        return self.profiles

    def count_crashes(self):
        return self.crashes

    def adopt(self, *arguments):
        return CliRunner().invoke(adopt.adopt, arguments, catch_exceptions=False).stdout

    def read(self, name):
        [task] = [task for task in json.loads(self.adopt("--json"))["tasks"] if task["task"] == name]
        return task

    def rank(self):
        return json.loads(self.adopt("--json"))["ranked"]


@pytest.fixture
def shop(monkeypatch):
    with (
        Celery("shop", broker="memory://", set_as_current=False) as app,
        closing(Harness(app, database_url="postgresql://127.0.0.1:1/unused", track=["shop.*"])) as harness,
    ):
        shop = Shop(harness)
        monkeypatch.setattr(adopt, "current_harness", lambda: Runtime.of(app))
        monkeypatch.setattr(adopt, "current_admin", lambda **_: SimpleNamespace(system=shop))
        yield shop


@pytest.fixture
def call_bank():
    with socket.create_server(("127.0.0.1", 0)) as bank:

        def call():
            socket.create_connection(bank.getsockname()).close()

        yield call


@pytest.fixture
def engine():
    engine = create_engine("sqlite://")
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE payments (cents int)"))
    yield engine
    engine.dispose()


def test_payment_that_retries_every_error_gets_a_question_and_no_decorator(shop, call_bank, engine):
    def pay(self):
        try:
            call_bank()
            with engine.begin() as connection:
                connection.execute(text("INSERT INTO payments VALUES (500)"))
        except Exception:
            self.retry()

    shop.observe(shop.define("shop.pay", function=pay, bind=True))
    for printed in (shop.adopt(), shop.adopt("shop.pay"), shop.adopt("--json")):
        assert "INSERT payments" in printed
        assert "whether a repeat of its calls does harm" in printed
        assert "External effects" in printed
        assert [words for words in ("@harness.job", "JobTask", "effects=", "retry=") if words in printed] == []
    assert "Point them at a mock server" in shop.adopt("shop.pay")


def test_payout_that_can_repeat_is_first_in_the_default_report(shop, call_bank):
    for number in range(20):
        shop.define(f"shop.busy_{number}", DJANGO | {"runs": 1000})
    shop.observe(shop.define("shop.payout", function=call_bank, acks_late=True, autoretry_for=(Exception,)))
    printed = shop.adopt()
    assert " 1. shop.payout\n    1 run; calls the network; can repeat through acks_late, autoretry_for\n" in printed
    assert "21. shop.busy_" in printed
    assert "acks_late=True, autoretry_for=(Exception), max_retries=3" in shop.adopt("shop.payout")


def test_each_django_task_that_writes_gets_its_decorator(shop):
    names = [f"shop.write_{commits}" for commits in (1, 2, 7, 500)]
    for name in names:
        commits = int(name.rpartition("_")[2])
        shop.define(name, DJANGO | {"commits": commits, "max_commits": commits})
    assert sorted(shop.rank()) == sorted(names)
    assert shop.adopt().count("next (django): Make it one transaction: @harness.job\n") == 4


def test_task_that_writes_nothing_is_not_ranked_above_those_that_do(shop):
    writers = [f"shop.write_{number}" for number in range(5)]
    for name in writers:
        shop.define(name, DJANGO)
    idle = {"runs": 1000, "retries": 9, "advisory_locks": 9, "effects": {"cache": ["shop.py:1"]}}
    shop.define("shop.idle", idle, acks_late=True, rate_limit="1/s")
    shop.crashes["shop.idle"] = 2
    assert shop.rank() == writers
    assert "so leave them tracked:\n    shop.idle (2 lost runs)\n" in shop.adopt()


def test_tasks_that_can_repeat_come_first_and_lost_runs_lead_them(shop):
    shop.define("shop.busy", DJANGO | {"runs": 1000})
    shop.define("shop.late", DJANGO | {"runs": 5}, acks_late=True)
    shop.define("shop.automatic", DJANGO | {"runs": 4}, autoretry_for=(OSError,))
    shop.define("shop.retried", DJANGO | {"runs": 3, "retries": 1})
    shop.define("shop.sweep", DJANGO | {"runs": 2})
    shop.app.add_periodic_task(60, shop.app.signature("shop.sweep"))
    shop.define("shop.killed", DJANGO)
    shop.crashes["shop.killed"] = 1
    assert shop.rank() == [f"shop.{name}" for name in ("killed", "late", "automatic", "retried", "sweep", "busy")]


def test_tasks_without_a_finished_run_are_listed_separately(shop):
    shop.define("shop.yearly", acks_late=True)
    shop.define("shop.killed")
    shop.crashes["shop.killed"] = 1
    found = json.loads(shop.adopt("--json"))
    assert (found["ranked"], found["unobserved"]) == ([], ["shop.killed", "shop.yearly"])
    assert "rehearse them:\n    shop.killed (1 lost run)\n    shop.yearly\n" in shop.adopt()
    assert "leave them tracked" not in shop.adopt()
    assert "Point them at a mock server" in shop.adopt("shop.yearly")


@pytest.mark.parametrize("errors", [{"failures": 2}, {"failures": 1, "logged_errors": 1}])
def test_task_that_never_got_past_an_error_is_not_left_tracked(shop, errors):
    shop.define("shop.broken", errors | {"runs": 2})
    shop.define("shop.flaky", errors | {"runs": 3})
    assert json.loads(shop.adopt("--json"))["unobserved"] == ["shop.broken"]
    assert "leave them tracked:\n    shop.flaky\n\n" in shop.adopt()
    assert "rehearse them:\n    shop.broken\n" in shop.adopt()


def seen(*kinds):
    return {"effects": {kind: ["shop.py:1"] for kind in kinds}}


@pytest.mark.parametrize(
    ("profile", "step", "decorator"),
    [
        (None, "wait", None),
        ({"runs": 1, "sends": 1, "databases": ["django:default"]}, "keep", None),
        (DJANGO, "django", "@harness.job"),
        (DJANGO | seen("on_commit") | {"sends": 1, "pools": ["thread"]}, "django", "@harness.job"),
        (SQLALCHEMY, "sqlalchemy", "@harness.job(defer_commits=True)"),
        (SQLALCHEMY | seen("coroutine"), "async_sqlalchemy", "@harness.job(defer_commits=True)"),
        (DJANGO | seen("network"), "ask", None),
        (DJANGO | seen("subprocess"), "ask", None),
        ({"runs": 1} | seen("concurrency"), "ask", None),
    ],
)
def test_step_follows_from_the_observed_runs(shop, profile, step, decorator):
    shop.define("shop.task", profile)
    found = shop.read("shop.task")["step"]
    assert (found["name"], found["decorator"]) == (step, decorator)
    assert found["action"] in shop.adopt("shop.task")


@pytest.mark.parametrize("step", [ASK, REVIEW])
def test_page_that_a_step_names_is_in_the_manual(step):
    assert f"# {step.page}" in {page.read_text().partition("\n")[0] for page in PAGES}


@pytest.mark.parametrize(
    ("facts", "named"),
    [
        (seen("file"), "files"),
        (seen("cache"), "a cache or a Redis lock"),
        (seen("lock"), "its own lock"),
        ({"advisory_locks": 1}, "its own lock"),
        (seen("transaction_control"), "its own transaction control"),
        (seen("coroutine"), "a coroutine under Django"),
        ({"databases": ["django:default", "postgresql://db/shop"]}, "another connection"),
        ({"databases": ["django:archive"]}, "another connection"),
        ({"databases": ["mysql://db/shop"]}, "another connection"),
        ({"swallowed_errors": 1}, "errors that it catches"),
        ({"logged_errors": 1}, "errors that it catches"),
        ({"ignored": 1}, "raising Ignore (it would roll back)"),
        ({"pools": ["gevent", "prefork"]}, "its pool (gevent needs atomic=False, and eventlet runs no job)"),
    ],
)
def test_task_that_does_more_than_write_gets_no_decorator(shop, facts, named):
    shop.define("shop.task", DJANGO | facts)
    printed = shop.adopt()
    assert f"look up what changes for: {named}.\n" in printed
    assert "@harness.job" not in printed


@pytest.mark.parametrize("name", ["shop.sweep", "shop.sweep{'s}"])
def test_periodic_task_gets_a_decorator_with_a_lock_that_a_job_accepts(shop, name):
    shop.define(name, SQLALCHEMY)
    shop.app.conf.beat_schedule = {"nightly": {"task": name, "schedule": 86400}}
    decorator = shop.read(name)["step"]["decorator"]
    assert decorator.startswith("@harness.job(defer_commits=True, lock=")
    options = eval(decorator.replace("@harness.job", "dict"))
    assert options["lock"].format() == name
    assert shop.harness.job(name="promoted", shared=False, **options)(credit).refusal is None


def test_periodic_task_that_calls_out_gets_no_decorator(shop):
    shop.define("shop.renew", DJANGO | seen("network"))
    shop.app.conf.beat_schedule = {"nightly": {"task": "shop.renew", "schedule": 86400}}
    assert shop.read("shop.renew")["step"]["decorator"] is None
    assert "in the beat schedule" in shop.adopt("shop.renew")


def test_rehearsal_of_a_task_in_a_stored_schedule_asks_for_the_overlap(shop, monkeypatch):
    monkeypatch.setattr(adopt, "read_stored", lambda app: {"hourly": SimpleNamespace(task="shop.sweep")})
    shop.define("shop.sweep", DJANGO)
    shop.define("shop.credit", DJANGO)
    assert shop.read("shop.sweep")["rehearsal"][-1].endswith("rehearse(prepare, observe, overlap=True)")
    assert shop.read("shop.credit")["rehearsal"][-1].endswith("rehearse(prepare, observe)")


def test_unreadable_schedule_is_reported(shop, monkeypatch):
    def refuse(app):
        raise ConnectionError

    monkeypatch.setattr(adopt, "read_stored", refuse)
    shop.define("shop.sweep", DJANGO)
    assert "schedule could not be read (ConnectionError)" in shop.adopt()


def test_unavailable_database_is_not_reported_as_tasks_that_have_not_run(shop):
    def refuse():
        raise DatabaseUnavailable("down")

    shop.task_profiles = refuse
    shop.define("shop.credit")
    with pytest.raises(DatabaseUnavailable):
        shop.adopt()


def test_profile_of_the_last_release_opens_and_takes_new_runs(shop):
    shop.define("shop.credit", RELEASED)
    task = shop.read("shop.credit")
    assert (task["observed"]["writes"], task["step"]["name"]) == (["UPDATE accounts", "UPSERT totals"], "sqlalchemy")

    shop.profiles["shop.credit"] = Profile(runs=1, commits=1, writes=["INSERT audit"]).merged_with(RELEASED)
    observed = shop.read("shop.credit")["observed"]
    assert (observed["runs"], observed["writes"]) == (4, ["INSERT audit", "UPDATE accounts", "UPSERT totals"])


def test_task_that_only_workers_import_gets_its_step(shop):
    shop.profiles = {"shop.hidden": DJANGO, "untracked": DJANGO}
    assert shop.rank() == ["shop.hidden"]
    printed = shop.adopt("shop.hidden")
    assert "@harness.job" in printed
    assert "add its module to the `imports` setting" in printed


def test_task_that_logs_its_errors_is_named_for_track_swallowed(shop):
    shop.define("shop.mail", {"runs": 1, "logged_errors": 1})
    assert "add them to track_swallowed: ['shop.mail']" in shop.adopt()


def test_stored_name_cannot_forge_a_line(shop):
    shop.profiles["shop.x\n 2. forged"] = DJANGO | {"writes": ["INSERT a\n 3. forged"]}
    assert [line for line in shop.adopt("--all").splitlines() if line.startswith((" 2.", " 3."))] == []


def test_rehearsal_imports_the_task_and_passes_its_required_arguments(shop, monkeypatch):
    task = shop.define("shop.credit", SQLALCHEMY)
    monkeypatch.setitem(globals(), "credit", task)
    scope, rehearsed = {}, []
    exec("\n".join(shop.read("shop.credit")["rehearsal"]), scope)
    scope["test_credit_survives_every_fault"](SimpleNamespace(rehearse=lambda *functions: rehearsed.extend(functions)))
    prepare, observe = rehearsed
    signature = prepare()
    assert (signature.task, signature.args, signature.kwargs) == ("shop.credit", (...,), {"points": ...})
    assert observe(*signature.args, **signature.kwargs) is ...


def test_pattern_without_a_match_has_its_own_exit_code(shop):
    assert CliRunner().invoke(adopt.adopt, ["missing"]).exit_code == 3


def test_track_rejects_a_bare_string():
    harness = Harness(Celery("shop", set_as_current=False), database_url="postgresql://", track="*")
    with pytest.raises(ConfigError, match="list of task name patterns"):
        _ = harness.settings
