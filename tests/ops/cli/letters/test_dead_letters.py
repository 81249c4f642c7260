"""`dead-letters list | show | replay | discard`."""

from __future__ import annotations

import base64
import getpass
import json
from typing import Any

import pytest

from harness.arguments.message import Message
from harness.failures.failure import Reason
from harness.store.fence import FenceState
from tests.ops.cli.conftest import Shell
from tests.rigs.dead_letters import Place


def test_list_shows_pending_dead_letters_newest_first(place: Place, shell: Shell) -> None:
    first, second = place.dead("order-1"), place.dead("order-2", task="ship")
    shell("dead-letters", "discard", first, "--note", "no need")
    third = place.dead("order-3")
    place.dead("order-4", service="shop")
    place.run("UPDATE core.dead_letters SET created_at = now() - interval '2 hours'")
    out = shell("dead-letters", "list").stdout
    assert out.splitlines() == [
        "id  age  reason     attempts  task",
        f" {third}  2 h  exhausted         5  pay",
        "    order-3: Timeout: no answer",
        f" {second}  2 h  exhausted         5  ship",
        "    order-2: Timeout: no answer",
        "2 dead letters",
    ]
    assert shell("dead-letters", "list", "--limit", 1).stdout.splitlines()[-2:] == [
        "1 of 2 dead letters",
        f"next page: celery -A yourapp harness dead-letters list --limit 1 --before {third}",
    ]
    assert ids(shell.json("dead-letters", "list", "--status", "all")) == [third, second, first]


def ids(page: dict[str, Any]) -> list[int]:
    return [one["dead_letter_id"] for one in page["dead_letters"]]


def test_list_paginates(place: Place, shell: Shell) -> None:
    """Cursors are stable when dead letters are closed or added."""
    letters = [place.dead(f"order-{number}") for number in range(5)][::-1]
    first = shell.json("dead-letters", "list", "--limit", 2)
    assert (first["total"], first["next"], ids(first)) == (5, letters[1], letters[:2])
    shell("dead-letters", "discard", *letters[:2], "--note", "no need")
    place.dead("new")
    second = shell.json("dead-letters", "list", "--limit", 2, "--before", first["next"])
    assert (second["total"], ids(second)) == (4, letters[2:4])
    last = shell.json("dead-letters", "list", "--limit", 1, "--before", second["next"])
    assert (last["next"], ids(last)) == (None, letters[4:])


def test_list_fits_a_narrow_terminal(place: Place, shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    job_id = "01930c5e-7a51-7cc3-8f2e-0123456789ab"
    place.dead(job_id, task="billing.payments.credit_points_to_account", error="requests.exceptions.ConnectTimeout")
    place.run("UPDATE core.dead_letters SET error_message = repeat('long ', 50)")
    first = place.dead("a")
    shell("dead-letters", "replay", first)
    lines = shell("dead-letters", "list", "--status", "all").stdout.splitlines()
    assert max(map(len, lines)) <= 80
    assert lines[4] == f"    {job_id}: ConnectTimeout: {'long ' * 4}l…"
    assert lines[1].endswith("pay (replayed)")
    place.run("DELETE FROM core.inbox")
    place.dead("a", error="Refused")
    assert "pay (failed again after 1 replay)" in shell("dead-letters", "list").stdout


FILTERS: list[tuple[tuple[str, ...], set[str]]] = [
    (("--task", "ship"), {"b"}),
    (("--reason", "permanent"), {"c"}),
    (("--job-id", "a"), {"a"}),
    (("--tenant", "t1"), {"b", "c"}),
    (("--fingerprint", "f1f2f3f4"), {"a", "b", "c"}),
    (("--fingerprint", "other"), set()),
    (("--older", "2h"), {"a"}),
    (("--newer", "1h30m"), {"b", "c"}),
    (("--older", "2h", "--tenant", "t1"), set()),
    (("--status", "discarded"), {"d"}),
    (("--status", "replayed"), set()),
]


def _named(value: tuple[str, ...] | set[str]) -> str:
    return " ".join(sorted(value) if isinstance(value, set) else value) or "none"


@pytest.mark.parametrize(("words", "expected"), FILTERS, ids=_named)
def test_filters(place: Place, shell: Shell, words: tuple[str, ...], expected: set[str]) -> None:
    old = place.dead("a")
    place.dead("b", task="ship", tenant="t1")
    place.dead("c", reason=Reason.permanent, tenant="t1")
    shell("dead-letters", "discard", place.dead("d"), "--note", "no need")
    place.run("UPDATE core.dead_letters SET created_at = now() - interval '3 hours' WHERE id = :id", id=old)
    found = shell.json("dead-letters", "list", *words)
    assert {letter["job_id"] for letter in found["dead_letters"]} == expected
    assert found["total"] == len(expected)
    if words[0] != "--status":
        dry = shell.json("dead-letters", "discard", "--note", "x", "--dry-run", *words, code=0 if expected else 3)
        assert dry["matched"] == len(expected)


def test_nothing_matches(place: Place, shell: Shell) -> None:
    assert "no dead letter matches" in shell("dead-letters", "list").stdout
    assert shell.json("dead-letters", "list") == {"total": 0, "next": None, "dead_letters": []}
    assert "no dead letter matches" in shell("dead-letters", "replay", "--task", "x", "--yes", code=3).stdout
    assert "has no dead letter 7" in shell("dead-letters", "show", 7, code=3).stderr


def test_show_full_prints_all_details(place: Place, shell: Shell) -> None:
    letter_id = place.dead("order-1", tenant="t1", ordering_key="k", sequence=41, correlation_id="corr")
    shell("dead-letters", "replay", letter_id, "--actor", "ann", "--note", "provider is back")
    place.run("DELETE FROM core.inbox")
    place.dead("order-1", error="Refused")
    out = shell("dead-letters", "show", letter_id, "--full").stdout
    for word in (
        "pay order-1", "pending_review", "exhausted", "corr", "t1", "k (sequence 41)", "billing/pay", "f1f2f3f4",
        "2 failures", "1 delivery since", "2026-01-01T10:00:00", "worker w1@host", "Timeout: no answer",
        "Refused: no answer",
        "Traceback …", '"account": 7', "sha256", "application/json", "payments", "failed_again",
        "replayed by ann: provider is back", "fence          dead",
    ):  # fmt: skip
        assert word in out, word
    assert out.count("Traceback …") == 2


TRACE = """Traceback (most recent call last):
  File "/srv/venv/lib/python3.12/site-packages/harness/jobs/task.py", line 150, in call
    result = self.run(*args, **kwargs)
  File "/srv/shop/tasks.py", line 12, in pay
    bank.charge(account)
  File "/srv/shop/bank.py", line 7, in charge
    raise Timeout("no answer")
shop.bank.Timeout: no answer
"""


def test_show_prints_summary_and_advice(place: Place, shell: Shell) -> None:
    letter_id = place.dead("order-1")
    place.run("UPDATE core.dead_letters SET traceback = :trace", trace=TRACE)
    out = shell("dead-letters", "show", letter_id).stdout
    assert out.index("no answer") < out.index("\nwhere\n") < out.index("\narguments\n") < out.index("\nwhat to do\n")
    assert "/srv/shop/tasks.py" in out
    assert out.count('"account": 7') == 1
    for left_out in ("site-packages", "sha256", "fingerprint", "audit trail"):
        assert left_out not in out
    assert len(out.splitlines()) < 45


def test_causes(place: Place, shell: Shell) -> None:
    for number in range(3):
        place.dead(f"order-{number}")
    place.dead("order-9", reason=Reason.permanent)
    place.dead("elsewhere", service="shop")
    first, second = shell.json("dead-letters", "causes")
    assert (first["count"], first["reason"], second["count"], second["reason"]) == (3, "exhausted", 1, "permanent")
    lines = shell("dead-letters", "causes", "--reason", "exhausted").stdout.splitlines()
    [replay] = [line.strip() for line in lines if "replay" in line]
    words = replay.removeprefix("celery -A yourapp harness ").split()
    assert "3 dead letters replayed" in shell(*words).stdout, "the command can be pasted"
    assert "no dead letter matches" in shell("dead-letters", "causes", "--reason", "exhausted").stdout


def test_show_json_is_complete(place: Place, shell: Shell) -> None:
    body = b'\xff\x00 [[], {"account": NaN}]'
    sent = Message(body, "application/json", None, {"id": "a", "raw": b"\xff"}, {}, "payments")
    letter_id = place.dead("a", message=sent)
    shell("dead-letters", "discard", letter_id, "--note", "no need", "--actor", "ann")
    shown = shell.json("dead-letters", "show", letter_id)
    assert base64.b64decode(shown["message"]["body_base64"]) == body
    assert shown["message"]["body_text"] is None
    assert (shown["status"], shown["discard_note"], shown["fence"], shown["in_inbox"]) == (
        "discarded", "no need", "dead", False,
    )  # fmt: skip
    assert shown["failures"][0]["worker"] == "w1@host"
    assert [(row["action"], row["actor"], row["note"]) for row in shown["audit"]] == [("discarded", "ann", "no need")]


def test_payload_control_characters_are_escaped(place: Place, shell: Shell) -> None:
    evil = "\x1b[2J\x1b]0;gotcha\x07[red]x[/red]\x9b"
    sent = Message(evil.encode(), None, None, {"x": evil}, {}, "q")
    letter_id = place.dead("a", message=sent, error=evil, task="pay", tenant=evil)
    place.run("UPDATE core.dead_letters SET job_id = :evil", evil=evil)
    for words in (("list",), ("show", letter_id)):
        out = shell("dead-letters", *words).stdout
        assert "\x1b" not in out
        assert "\x07" not in out
        assert "\x9b" not in out
        assert "[red]x[/red]" in out.replace("\n", "")


def test_replay_by_id(place: Place, shell: Shell) -> None:
    first, second = place.dead("a"), place.dead("b")
    place.done("b")
    out = shell("dead-letters", "replay", first, second).stdout
    assert out.splitlines() == [
        "1 dead letter replayed: the relay will publish 1 job",
        "1 dead letter resolved, nothing sent: 1 job had already succeeded",
    ]
    assert place.state("a") is FenceState.WAITING
    assert place.waiting("a").letter_id == first
    assert place.waiting("b") is None
    assert place.audit(first) == [("replayed", getpass.getuser(), None)]


def test_conflict_replay_requires_confirmation(place: Place, shell: Shell) -> None:
    """This applies to explicit IDs too, because the replay would repeat the first job's effect."""
    number, other = place.dead("order-1#83b99b98", reason=Reason.conflict), place.dead("a")
    refused = shell("dead-letters", "replay", number, other, code=1).stderr
    assert refused.startswith("1 job would run in addition to the first job")
    assert f"harness dead-letters replay {number} {other} --expect 2" in refused
    assert place.run("SELECT count(*) FROM core.inbox") == [(0,)]
    assert "2 dead letters replayed" in shell("dead-letters", "replay", number, other, "--expect", 2).stdout


def test_exit_codes_of_replay(place: Place, shell: Shell) -> None:
    first, second = place.dead("a"), place.dead("b")
    place.run("ALTER TABLE core.inbox ADD CONSTRAINT no_b CHECK (job_id <> 'b')")
    found = shell.json("dead-letters", "replay", first, second, 999, code=4)
    assert {**found, "results": None} == {
        "matched": 3, "dry_run": False, "replayed": 1, "resolved": 0, "refused": 1, "failed": 1, "results": None,
    }  # fmt: skip
    assert [(one["dead_letter_id"], one["result"]) for one in found["results"]] == [
        (first, "replayed"), (second, "failed"), (999, "refused"),
    ]  # fmt: skip
    refused = shell("dead-letters", "replay", first, code=1)
    assert f"refused: Dead letter {first} is already being replayed" in refused.stderr
    shell("dead-letters", "replay", code=2)
    shell("dead-letters", "replay", "x", code=2)
    shell("dead-letters", "replay", "--older", "soon", code=2)
    shell("dead-letters", "replay", "--reason", "because", code=2)


def test_bulk_is_guarded_by_the_count(place: Place, shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    letters = [place.dead(f"j{n}") for n in range(3)]

    refused = shell("dead-letters", "replay", "--task", "pay", code=1)
    assert "would replay 3 dead letters" in refused.stderr
    assert "--expect 3" in refused.stderr
    assert "--expect 2, but 3" in shell("dead-letters", "replay", "--task", "pay", "--expect", 2, code=1).stderr
    shell("dead-letters", "replay", "--task", "pay", "--expect", 2, "--yes", code=1)
    assert (
        "would replay 3 dead letters: 1, 2, 3" in shell("dead-letters", "replay", "--task", "pay", "--dry-run").stdout
    )
    monkeypatch.setattr("harness.ops.cli.terminal.sys", Terminal)
    assert "Replay 3 dead letters?" in shell("dead-letters", "replay", "--task", "pay", stdin="n\n", code=1).stderr
    assert [place.letter(letter).status for letter in letters] == ["pending_review"] * 3

    shell("dead-letters", "replay", "--task", "pay", "--limit", 1, stdin="y\n")
    shell("dead-letters", "replay", "--task", "pay", "--limit", 1, "--expect", 1)
    shell("dead-letters", "replay", "--status", "pending_review", "--yes")
    assert [place.letter(letter).replays for letter in letters] == [1, 1, 1]


class Terminal:
    class stdin:
        @staticmethod
        def isatty() -> bool:
            return True


def test_ids_and_filters_intersect(place: Place, shell: Shell) -> None:
    first, second = place.dead("a"), place.dead("b", task="ship")
    found = shell.json("dead-letters", "replay", first, second, "--task", "ship", "--dry-run")
    assert found == {
        "matched": 1,
        "dry_run": True,
        "results": [{"dead_letter_id": second, "result": "replayed"}],
    }


@pytest.mark.parametrize("reason", ["", "  ", "\n"])
def test_discard_needs_a_reason(place: Place, shell: Shell, reason: str) -> None:
    letter_id = place.dead("a")
    assert "--note" in shell("dead-letters", "discard", letter_id, code=2).stderr
    assert "reason" in shell("dead-letters", "discard", letter_id, "--note", reason, code=1).stderr
    assert place.letter(letter_id).status == "pending_review"


def test_discard_in_bulk(place: Place, shell: Shell) -> None:
    for n in range(3):
        place.dead(f"j{n}")
    words = ("dead-letters", "discard", "--reason", "exhausted", "--note", "paid by hand")
    shell(*words, code=1)
    found: Any = shell.json(*words, "--expect", 3, "--actor", "ann")
    assert (found["discarded"], found["resolved"]) == (3, 0)
    assert place.one("SELECT count(*) FROM core.dead_letters WHERE discard_reason = 'paid by hand'") == 3
    assert place.one("SELECT count(*) FROM core.audit_log WHERE actor = 'ann' AND action = 'discarded'") == 3


def test_other_services_are_untouched(place: Place, shell: Shell) -> None:
    foreign = place.dead("a", service="shop")
    shell("dead-letters", "show", foreign, code=3)
    shell("dead-letters", "replay", foreign, code=3)
    shell("dead-letters", "discard", foreign, "--note", "x", code=3)
    shell("dead-letters", "discard", "--job-id", "a", "--note", "x", "--yes", code=3)
    assert place.letter(foreign, "shop").status == "pending_review"


def test_error_output_is_truncated(place: Place, shell: Shell) -> None:
    result = shell("dead-letters", "replay", *range(100, 150), code=3)
    assert len(result.stderr.splitlines()) == 21
    assert "30 more" in result.stderr
    assert len(json.loads(shell("dead-letters", "replay", *range(100, 150), "--json", code=3).stdout)["results"]) == 50


def test_dead_letters_are_found_by_an_argument(shell: Shell, place: Place) -> None:
    found = place.dead("a")
    place.run(
        """UPDATE core.dead_letters SET payload = '{"args": [8], "kwargs": {}}' WHERE id = :id""", id=place.dead("b")
    )
    assert [
        each["dead_letter_id"] for each in shell.json("dead-letters", "list", "--argument", "account=7")["dead_letters"]
    ] == [found]
    assert shell.json("dead-letters", "list", "--argument", "account=8")["total"] == 1  # passed positionally
    assert "such as account_id=7" in shell("dead-letters", "list", "--argument", "account", code=2).stderr


@pytest.mark.parametrize("words", [["replay"], ["replay", "--rate", "1000"], ["discard", "--note", "tests"]])
def test_prompt_confirms_no_dead_letter_that_fails_again_while_it_waits(shell, place, monkeypatch, words):
    letters = [place.dead(f"job-{number}") for number in range(100)]  # a full batch

    def fail_again(*_):
        place.run("UPDATE core.dead_letters SET replays = 1 WHERE id = :id", id=letters[0])

    monkeypatch.setattr("harness.ops.cli.letters.dead_letters.confirm", fail_again)
    assert "failed again" in shell("dead-letters", *words, "--task", "pay", code=1 if "--rate" in words else 4).stderr
    assert place.letter(letters[0]).status == "pending_review"


def test_discard_above_the_limit_is_refused_until_it_is_narrowed(place, shell, monkeypatch):
    monkeypatch.setattr("harness.ops.letters.bulk.MAX_BULK", 2)
    for job_id in "abc":
        place.dead(job_id)
    discard = ("dead-letters", "discard", "--task", "pay", "--note", "tests", "--yes")
    count = "SELECT count(*) FROM core.dead_letters WHERE status = 'discarded'"
    assert "--limit" in shell(*discard, code=1).stderr
    assert place.one(count) == 0
    shell(*discard, "--limit", 2)
    assert place.one(count) == 2
