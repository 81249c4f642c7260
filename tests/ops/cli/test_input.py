"""Commands accept what people type and what the harness prints, and print user text inertly."""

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
