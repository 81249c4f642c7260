"""Run the runbook's commands in order and compare their output with the page."""

import pwd
from collections.abc import Iterator
from types import SimpleNamespace

import pytest
from click.shell_completion import split_arg_string

from harness.failures.failure import Reason
from harness.failures.reasons import ADVICE
from tests.ops.cli.conftest import Shell
from tests.project.docs import reasons_table
from tests.project.docs.pages import DOCS, blocks, normalize
from tests.rigs.dead_letters import Place

PAGE = DOCS / "howto" / "runbook.md"
LETTERS = (
    ("order-41", "billing.charge", Reason.exhausted, "bank.Timeout", "no answer from the bank", 5, 900),
    ("order-42", "billing.charge", Reason.exhausted, "bank.Timeout", "no answer from the bank", 5, 840),
    ("order-43", "billing.charge", Reason.exhausted, "bank.Timeout", "no answer from the bank", 5, 720),
    ("order-44", "billing.credit", Reason.invalid_payload, "harness.core.errors.InvalidPayload",
     "the arguments do not fit the handler: points: Input should be greater than 0", 1, 540),
    ("export-7", "billing.export", Reason.timed_out, "TimeLimitExceeded",
     "the hard time limit of 300 s was exceeded", 5, 250),
)  # fmt: skip


@pytest.fixture
def place(database: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[Place]:
    """The dead letters and waiting job that the runbook shows."""
    made = Place(database)
    for job_id, task, reason, error, text, tries, age in LETTERS:
        letter_id = made.dead(job_id, task=task, reason=reason, error=error)
        made.run(
            "UPDATE core.dead_letters SET error_message = :text, attempts = :tries,"
            " created_at = now() - make_interval(secs => :age) WHERE id = :id",
            text=text, tries=tries, age=age, id=letter_id,
        )  # fmt: skip
    made.wait("order-45", task="billing.charge")
    made.run("UPDATE core.inbox SET attempts = 3, queue = 'billing', available_at = now() + interval '475 seconds'")
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setattr(pwd, "getpwuid", lambda _: SimpleNamespace(pw_name="ann"))
    yield made
    made.database.dispose()


def test_commands_print_the_documented_output(place: Place) -> None:
    shell = Shell(place.url)
    todo = blocks(PAGE)
    compared = 0
    for block, after in zip(todo, [*todo[1:], None], strict=True):
        if block.language != "sh":
            continue
        [line] = block.lines
        words = split_arg_string(line)
        assert words[:4] == ["celery", "-A", "billing", "harness"]
        out = normalize(shell(*words[4:]).stdout.replace("-A yourapp", "-A billing"))
        if after is None or after.language != "text":
            continue
        compared += 1
        assert out == normalize(after.text)
    assert compared
    assert [place.letter(n).status for n in (1, 2, 3, 4, 5)] == [*["replayed"] * 3, "discarded", "pending_review"]
    shell.close()


def test_reasons_table_is_current() -> None:
    assert reasons_table.written() == reasons_table.table(), "python -m tests.project.docs.reasons_table writes it"
    assert set(ADVICE) == set(Reason)


def test_troubleshooting_quotes_real_messages(place: Place) -> None:
    """The troubleshooting page quotes the commands' errors."""
    text = PAGE.with_name("troubleshooting.md").read_text(encoding="utf-8")
    shell = Shell(place.url)
    shell("dead-letters", "replay", 1)
    again = shell("dead-letters", "replay", 1, code=1).stderr
    assert "refused: Dead letter 1 is already being replayed" in again
    assert "Dead letter … is already being replayed" in text
    assert "no dead letter matches" in shell("dead-letters", "list", "--task", "none").stdout
    shell.close()
    unavailable = Shell("postgresql://ann:x@127.0.0.1:1/none", outage_hold=0.1)
    assert "PostgreSQL is unavailable at" in unavailable("dead-letters", "list", code=1).stderr
    assert "PostgreSQL is unavailable at …" in text
