"""Deprecated names behave as they did, and stay out of `--help`."""

import logging
import signal
import subprocess
from contextlib import closing
from importlib import import_module
from pkgutil import resolve_name
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import sentry_sdk
from celery import Celery
from kombu import Queue

from harness import Harness, Received
from harness.core.errors import ConfigError
from harness.core.outcome import Deferred, JobDead
from harness.deprecated import imports, names
from harness.dev.process import spawn
from harness.observe import log_event, send_to_sentry
from harness.ops.checks.run import CHECKS
from harness.ops.jobs import timeline as history
from harness.ops.metrics import queries as counts
from harness.schema import migrations, revisions
from harness.schema.tables import ALL_TENANTS
from harness.testing import Reason, failpoints
from tests.compat.surface import get_members
from tests.ops.checks.rig import checked_app
from tests.ops.cli.conftest import Shell
from tests.rigs.dead_letters import SERVICE
from tests.rigs.servers import run_sql

DAY = 86_400
TEXTS = ("service", "consumer", "job_id", "error_type", "message", "fingerprint", "traceback")
DEAD = JobDead(**dict.fromkeys(TEXTS, "x"), reason=Reason.permanent, letter_id=9)


@pytest.fixture
def shell(place):
    with closing(Shell(place.url)) as made:
        yield made


@pytest.mark.parametrize("old", [*imports.MOVED, "harness.tracking.observer"])
def test_old_path_imports_the_same_module(old):
    new = imports.find_current_path(old)
    assert import_module(old) is import_module(new)
    assert import_module(new).__spec__.name == new


@pytest.mark.parametrize("module", imports.RELOCATED)
def test_relocated_names_are_importable(module):
    for name, location in imports.RELOCATED[module].items():
        assert getattr(import_module(module), name) is resolve_name(location)


@pytest.mark.parametrize(
    ("owner", "aliases"),
    [
        ("core.policy", "LONGEST_DELAY"),
        ("core.policy:Retry", "spends_try"),
        ("delivery.types:Limits", "immediate_tries"),
        ("dev.environment", "harness_of"),
        ("dev.process:ProcessTree", "ask_to_end"),
        ("settings:Settings", "limits_of get_limits limits"),
        ("sources.dead_letter_queues:Death", "told again"),
        ("sources.subscription:Backlog", "is_trouble"),
        ("sources.subscription:Source", "origin_of"),
        ("sources.subscription:Subscription", "hand_back"),
        ("store:Audit", "of_letter"),
        ("store:DeadLetters", "conflicts_of key_of open_of"),
        ("store:Inbox", "rows_of name_letter"),
        ("testing:Sent", "wire"),
        ("testing.servers", "harness_of"),
    ],
)
def test_renamed_attribute_leads_to_an_existing_one(owner, aliases):
    found = resolve_name(f"harness.{owner}")
    for name in aliases.split():
        assert hasattr(found, name)
        if isinstance(alias := getattr(found, name), property):
            assert alias.fget(SimpleNamespace(**dict.fromkeys(get_members(found), True)))


def test_migrations_accept_patience(empty_database):
    old, patience = import_module("harness.store.migrate"), migrations.Patience(lock_timeout=7)
    assert "lock_timeout = 7000" in old.sql(revision="0001", patience=patience)
    old.upgrade(empty_database, revision="0001", patience=patience)
    assert old.current(empty_database) == "0001"
    old.downgrade(empty_database, patience=patience)
    assert old.current(empty_database) is None


def test_fields_have_both_names():
    assert (DEAD.letter_id, DEAD.dead_letter_id) == (9, 9)
    assert Received("a", letter_id=3) == Received("a", dead_letter_id=3)
    assert Deferred(1, 2.0, None, True).spends_try
    store = resolve_name("harness.store:Store").of("core")
    assert store.letters is store.dead_letters


def test_log_has_letter_id(caplog):
    with caplog.at_level(logging.INFO, "harness.events"):
        log_event(DEAD)
    assert " letter_id=9 " in caplog.messages[-1]
    assert caplog.records[-1].harness["letter_id"] == 9


def test_sentry_context_has_letter_id():
    events = []
    client = sentry_sdk.Client(
        dsn="", release="test", default_integrations=False, before_send=lambda event, _: events.append(event)
    )
    with sentry_sdk.new_scope() as scope:
        scope.set_client(client)
        send_to_sentry(DEAD)
    assert events[0]["contexts"]["dead letter"]["letter_id"] == 9


def read_settings(conf, **overrides):
    app = Celery("shop", broker="memory://", set_as_current=False)
    app.conf.update(conf)
    return Harness(app, database_url="postgresql://127.0.0.1:1/unused", **overrides).settings


@pytest.mark.parametrize(
    ("conf", "overrides", "days"),
    [
        ({"harness_letters_ttl": 2 * DAY}, {}, 2),
        ({"harness_letters_ttl": 60}, {}, 1),
        ({"harness_letters_ttl": 2 * DAY, "harness_dead_letters_ttl": 3 * DAY}, {}, 3),
        ({"harness_dead_letters_ttl": 3 * DAY}, {"letters_ttl": 4 * DAY}, 4),
    ],
)
def test_letters_ttl(conf, overrides, days):
    settings = read_settings(conf, **overrides)
    assert settings.dead_letters_ttl == settings.letters_ttl == days * DAY


@pytest.mark.parametrize("value", [0, "long", None])
def test_invalid_letters_ttl_is_rejected(value):
    with pytest.raises(ConfigError, match="letters_ttl"):
        read_settings({"harness_letters_ttl": value})


@pytest.mark.parametrize(("old", "new"), names.FAIL_POINTS.items())
def test_old_fail_point_arms_the_new_one(tmp_path, old, new):
    [file] = failpoints.arm(tmp_path, old, "kill_process").files
    assert file.name.startswith(f"{new}.")


@pytest.mark.process
def test_spawn(tmp_path):
    with spawn(["/bin/pwd"], folder=tmp_path, death_signal=signal.SIGKILL, output=subprocess.PIPE) as process:
        assert process.stdout.read().decode().strip() == str(tmp_path)


@pytest.mark.parametrize(
    ("line", "note"),
    [
        ("1 --reason test", "test"),
        ("--reason=expired 1", "expired"),
        ("1 --reason --note", "--note"),
        ("--dead-reason permanent --reason expired --yes", "expired"),
        ("--dead-reason=permanent --note test --yes", "test"),
        ("--reason permanent --note test --yes", "test"),
    ],
)
def test_discard_takes_old_and_new_options(place, shell, line, note):
    letters = [place.dead("a", reason=Reason.permanent), place.dead("b", reason=Reason.expired)]
    shell("dead-letters", "discard", *line.split())
    assert [place.letter(each).discard_reason for each in letters] == [note, None]


def test_discard_does_not_take_a_filter_for_the_note(place, shell):
    letter = place.dead("a", reason=Reason.permanent)
    assert "--note" in shell("dead-letters", "discard", "--task=pay", "--reason=expired", "--yes", code=2).stderr
    assert place.letter(letter).status == "pending_review"


def test_show_tracebacks(place, shell):
    show = ("dead-letters", "show", place.dead("a"))
    assert shell(*show, "--tracebacks").stdout == shell(*show, "--full").stdout != shell(*show).stdout


def test_inbox_shows_only_a_waiting_job(place, shell):
    place.wait("waits")
    place.dead("dead")
    assert "pay waits" in shell("inbox", "--limit", 5, "waits").stdout
    shell("inbox", "dead", code=3)


def test_dev_embedded(shell):
    with patch("harness.dev.command.dev.callback") as dev:
        shell("dev", "--embedded")
        shell("dev", "--embedded", "--configured", code=2)
    assert [call.kwargs["configured"] for call in dev.call_args_list] == [False]


def test_help_omits_aliases(shell):
    commands = ("dev", "check", "dead-letters show", "dead-letters discard")
    text = "".join(shell(*command.split(), "--help").stdout for command in commands)
    assert not [word for word in ("--embedded", "--tracebacks", "--dead-reason", "schema-behind") if word in text]


def verdicts(doctor, check, accepted):
    findings = doctor.report("--accept", accepted)["findings"]
    return [finding["verdict"] for finding in findings if finding["name"] == check]


def test_old_check_names_map_to_existing_results():
    for check, verdict, _ in names.CHECKS.values():
        assert verdict in {"ok", *(each.verdict for each in CHECKS[check].diagnoses)}, check


def test_old_check_name_accepts_only_its_own_finding(empty_database, monkeypatch):
    with checked_app(empty_database, "memory://") as doctor:
        assert verdicts(doctor, "schema", "schema-behind") == ["broken"]
        migrations.upgrade(empty_database, revision="0005")
        assert verdicts(doctor, "schema", "remember") == ["accepted"]
        migrations.upgrade(empty_database, revision=revisions.OLDEST)
        monkeypatch.setattr(revisions, "revisions", lambda: [revisions.OLDEST, "9001"])
        assert verdicts(doctor, "schema", "schema-behind") == ["accepted"]
        assert verdicts(doctor, "schema", "schema-ahead") == ["warning"]
        run_sql(empty_database, "UPDATE core.harness_version SET version_num = '9999'")
        assert verdicts(doctor, "schema", "schema-ahead") == ["accepted"]


def test_old_check_names_match_the_findings_text(database, redis_url):
    def add_job(harness):
        @harness.job(name="call", shared=False, effects="external", can_replay=lambda session, arguments: True)
        def call(): ...

    conf = {
        "harness_prune_every": None,
        "harness_replay_every": None,
        "task_soft_time_limit": 300,
        "worker_pool": "solo",
        "task_queues": [Queue("billing", no_ack=True)],
        "broker_transport_options": {"ack_emulation": False},
    }
    with checked_app(database, redis_url, conf, add_job) as doctor:
        for old in (
            "prune",
            "replay",
            "soft-time-limit",
            "pool-limits",
            "external-pool",
            "queue-no-ack",
            "ack-emulation",
        ):
            assert verdicts(doctor, names.CHECKS[old][0], old).count("accepted") == 1, old


def test_replaced_store_queries_still_work(place):
    inbox = place.store.inbox
    for job_id in ("soon", "later"):
        place.wait(job_id)
    with place.database.begin() as session:
        [moved] = inbox.reschedule(session, SERVICE, 3600, job_ids=["later"], task="pay")
        assert moved.job_id == "later"
        first, second = inbox.overview(session, SERVICE, messages=True)
        assert (first["job_id"], second["job_id"], second["available_at"]) == ("soon", "later", moved.available_at)
        [rest] = inbox.overview(session, SERVICE, after=first["cursor"])
        assert (rest["job_id"], "message" in rest) == ("later", False)
        [explained] = history.waiting(session, place.store, SERVICE, kind="time", tenants=ALL_TENANTS)
        assert (explained["job_id"], explained["waits_for"]) == ("later", None)
        kinds = {row.kind: row.jobs for row in counts.waits(session, "core", SERVICE, ALL_TENANTS)}
        assert kinds == {"relay": 1, "time": 1}
        assert [place.store.fence.has(session, column) for column in ("remember", "other")] == [True, False]
