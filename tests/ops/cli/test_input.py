"""Commands accept what people type and what the harness prints, and print user text inertly."""

import json
import shlex
from dataclasses import replace
from datetime import UTC, datetime

import pytest

from harness.core.durations import format_duration, parse_duration, parse_time
from harness.ops.access.identity import Identity, Permission
from harness.ops.jobs import steer
from harness.settings import Settings
from tests.rigs.dead_letters import message
from tests.rigs.waiting_jobs import add


@pytest.mark.parametrize(
    "text",
    ["1h 30m", "1.5H", "90min", " 1 hour, 30 minutes ", format_duration(5400)],
)
def test_duration_spellings(text):
    assert parse_duration(text) == 5400


@pytest.mark.parametrize("text", ["", "5", "-5m", "1h 30", "2 months", "1,5h", "9999999w"])
def test_invalid_duration(text):
    with pytest.raises(ValueError, match=r"not a duration|thousand years"):
        parse_duration(text)


@pytest.mark.parametrize("clock", ["18:00 UTC", "18:00z", "19:00 UTC+01:00", "19:00:00 +01:00", "19:00 Europe/Berlin"])
def test_time_spellings(clock):
    assert parse_time(f"2027-01-02 {clock}") == datetime(2027, 1, 2, 18, tzinfo=UTC)


def test_pause_rejects_the_past_and_warns_about_unknown_queues(shell):
    assert shell("pause", "QUEUE:celery", "--reason", "x", "--until", "2999-01-02 18:00 UTC").stderr == ""
    past = shell("pause", "queue:celery", "--reason", "x", "--until", "2020-01-02 18:00 UTC", code=1)
    assert "must end in the future" in past.stderr
    assert shell.json("pause")[0]["until"].startswith("2999")
    assert "no queue 'celry'" in shell("pause", "queue:celry", "--reason", "x", "--for", "2H").stderr


def test_retry_is_an_alias_and_lists_errors_first(shell, place):
    place.dead("a")
    place.dead("b", error="Locked")
    result = shell("dead-letters", "retry", "--reason", "EXHAUSTED", "--expect", 2)
    assert "1  pay: Locked: no answer" in result.stderr
    assert place.one("SELECT count(*) FROM core.inbox") == 2


def test_control_characters_cannot_forge_output(shell, place):
    text = "x\x1b[2J\r\nFORGED"
    sent = replace(message(text), queue=text, content_type=text)
    place.dead(text, task=text, tenant=text, ordering_key=text, message=sent)
    for command in (
        ["dead-letters", "list"],
        ["dead-letters", "show", 1, "--full"],
        ["dead-letters", "causes", "--tenant", text],
        ["job", text],
        ["inbox", "cancel", text, "--note", "x"],
        ["pause", f"tenant:{text}", "--reason", text],
        ["audit", "list"],
        ["audit", "show", 1],
    ):
        result = shell(*command, code=None)
        lines = (result.stdout + result.stderr).split("\n")
        assert any("FORGED" in line for line in lines), command
        assert all(line.isprintable() and not line.lstrip().startswith("FORGED") for line in lines), command


def test_hint_for_an_id_with_a_leading_dash_can_be_pasted(shell, place):
    place.wait("--help")
    shell("inbox", "postpone", "--for", "30min", "--", "--help")
    [hint] = [line for line in shell("job", "--", "--help").stdout.splitlines() if "inbox now" in line]
    assert "1 job due now" in shell(*shlex.split(hint)[4:]).stdout


def test_token_with_all_permissions_keeps_its_tenant(shell):
    shell("console", "token", "create", "ops", "--permission", "all", "--tenant", "acme")
    [token] = shell.json("console", "token", "list")
    assert (token["tenants"], "platform" in token["permissions"]) == (["acme"], False)


@pytest.mark.parametrize(
    "text", ["2026-12-30 02.59", "2026-12-30 02,59", "2026-12-30 02:59.5", "2026-12-30 -05:00", "2026-12-30 02:00+01.5"]
)
def test_time_that_would_be_read_in_part_is_rejected(text):
    with pytest.raises(ValueError, match="not a time"):
        parse_time(text)


@pytest.mark.parametrize("text", ["2026-12-30", "2026-12-30 02", "20261230T025901,5+0100", "2026-W53-3t02:59:01.25-03"])
def test_iso_time_is_accepted(text):
    assert parse_time(text) == datetime.fromisoformat(text)


@pytest.mark.parametrize(
    "command",
    ["dead-letters list --newer", "dead-letters replay --older", "dead-letters causes --newer", "runs --newer"],
)
def test_age_filter_rejects_capital_m(shell, command):
    assert "Write 1min or 30d" in shell(*command.split(), "1M", code=2).stderr


@pytest.mark.parametrize("name", ["history_ttl", "processed_ttl", "dead_letters_ttl", "attach_ttl", "keep_received"])
def test_retention_setting_rejects_capital_m(name):
    with pytest.raises(ValueError, match="Write 6min or 180d"):
        Settings(service="shop", **{name: "6M 2d"})


def test_capital_m_means_minutes_elsewhere(caplog):
    assert Settings(service="shop", history_ttl="1H30M").history_ttl == 5400
    assert not caplog.text
    assert Settings(service="shop", lease="5M").lease == 300
    assert "'5M' could mean minutes or months" in caplog.text


def test_one_job_id_is_not_split_into_characters(shell, place):
    for job_id in ("1", "2", "12"):
        add(place, job_id)
    assert steer.postpone(shell.harness, "12", "ann", until=7200) == ["12"]
    assert steer.run_now(shell.harness, "ann", job_ids="12") == ["12"]


def test_identity_with_one_tenant_and_permission_has_no_others():
    identity = Identity("kim", Permission.view_payload, "acme")
    assert not identity.may(Permission.view)
    assert identity.tenants_for(Permission.view_payload).names == {"acme"}


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("erase --job-id a --job-id b --job-id=c --reason x --yes", "--job-id was given 3 times"),
        ("dead-letters discard --error a --error b --note x --yes", "--error was given 2 times"),
        ("console token create kim --expires 1d --expires 2d", "--expires was given 2 times"),
        ("limits --json list", "--json does not apply to `list`"),
        ("pause --for 1h", "--for does not apply without something to pause"),
        ("schedule --note x", "--note does not apply without --run"),
        ("receive --port 0", "--port does not apply without --http"),
        ("metrics --host 127.0.0.1", "--host does not apply without --port"),
        ("metrics --port 0 --openmetrics", "--openmetrics does not apply with --port"),
        ("job a --stack --reveal", "--reveal does not apply with --stack"),
        ("dead-letters replay all", "write --status pending_review instead"),
        ("dead-letters replay 5-10", "Ranges are not supported, so list each ID: $(seq 5 10)"),
        ("dead-letters replay 5,6", "Pass each ID as a separate word: 5 6"),
    ],
)
def test_command_names_what_it_cannot_apply(shell, words, expected):
    assert expected in " ".join(shell(*words.split(), code=2).stderr.split())


def test_next_page_command_replaces_its_cursor(shell, place):
    for job_id in "abc":
        place.dead(job_id)
    words = ["dead-letters", "list", "--argument", "account=7", "--argument", "account=7", "--limit", "1"]
    for cursor in (3, 2):
        words = shell(*words).stdout.rpartition("next page: celery -A yourapp harness ")[2].split()
        assert words[-4:] == ["--limit", "1", "--before", str(cursor)]


def test_show_escapes_only_control_and_direction_characters(shell, place):
    text = "می\u200cخواهم 10\u202f000 \u202e\x9b"
    place.dead("a")
    place.run("UPDATE core.dead_letters SET payload = :it", it=json.dumps({"args": [text], "kwargs": {}}))
    shown = shell("dead-letters", "show", 1).stdout.partition("\narguments\n")[2].partition("\n\n")[0]
    assert json.loads(shown) == {"args": [text]}
    assert "می\u200cخواهم 10\u202f000 \\u202e\\u009b" in shown


@pytest.mark.parametrize("verb", [("replay",), ("discard", "--note", "x")])
def test_dry_run_gives_the_real_results_and_exit_code(shell, place, verb):
    ids = [place.dead(job_id) for job_id in ("open", "done", "closed")]
    place.done("done")
    shell("dead-letters", "discard", ids[2], "--note", "x")
    entries = place.one("SELECT count(*) FROM core.audit_log")
    assert "would" not in shell("dead-letters", *verb, 40017, "--dry-run", code=3).stdout
    assert "--expect 2, but 1" in shell("dead-letters", *verb, ids[0], "--expect", 2, "--dry-run", code=1).stderr
    dry = shell.json("dead-letters", *verb, *ids, "--dry-run", code=4)
    assert place.one("SELECT count(*) FROM core.audit_log") == entries
    assert dry["results"] == shell.json("dead-letters", *verb, *ids, code=4)["results"]
