"""Suggested commands name the real app in CLI output, errors, logs and pages."""

from __future__ import annotations

import logging
import pickle
import sys

import pytest

from harness.core.errors import ConfigError, InvalidPayload, NotReady
from harness.core.text import with_app
from harness.observe.reports import log_event
from harness.ops.checks.finding import Diagnosis, Severity
from harness.ops.console.view import named, plain_page
from harness.outcomes.outcome import JobDead
from tests.ops.cli.conftest import Shell
from tests.rigs.dead_letters import Place

TEXT = "Run `celery -A yourapp harness check`."
SHOWN = "Run `celery -A shop.tasks harness check`."


@pytest.fixture(autouse=True)
def _started(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "argv", ["celery", "-A", "shop.tasks", "worker", "-A", "x"])


def test_app_name_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    for words in (["--app", "shop.tasks"], ["--app=shop.tasks"], ["-Ashop.tasks"], ["-q", "-A", "shop.tasks"]):
        monkeypatch.setattr(sys, "argv", ["celery", *words, "worker"])
        assert with_app(TEXT) == SHOWN
    monkeypatch.setattr(sys, "argv", ["celery", "-A", "yourapp.tasks"])
    assert with_app(with_app(TEXT)) == "Run `celery -A yourapp.tasks harness check`."
    monkeypatch.setattr(sys, "argv", ["gunicorn", "site:app"])
    assert with_app(TEXT) == TEXT
    monkeypatch.setenv("CELERY_APP", "shop.tasks")
    assert with_app(TEXT) == SHOWN


def test_application_messages_are_unchanged() -> None:
    class ServiceError(Exception):
        def __init__(self, message: str, *, code: int) -> None:
            super().__init__(message)
            self.code = code

    class Away(NotReady, ServiceError): ...

    error = Away(TEXT, code=3)
    assert (str(error), error.code) == (TEXT, 3)
    assert f'value="{TEXT}"' in named(f'<input value="{TEXT}">{TEXT}')
    assert named(f'<input value="{TEXT}">{TEXT}').endswith(SHOWN)


def test_errors_logs_and_pages_name_the_app(caplog: pytest.LogCaptureFixture) -> None:
    assert str(ConfigError(TEXT)) == SHOWN
    assert repr(pickle.loads(pickle.dumps(InvalidPayload(TEXT)))) == f"InvalidPayload({SHOWN!r})"
    assert SHOWN in plain_page("", "Not now", TEXT)
    with caplog.at_level(logging.INFO):
        logging.getLogger("harness").warning("%s: %s", "why", TEXT)
        logging.getLogger("harness").warning("100 %")
        log_event(
            JobDead(
                service="shop", consumer="shop/pay", job_id="1", task="pay", correlation_id=None, attempt=1,
                reason="exhausted", dead_letter_id=7, error_type="E", message="", fingerprint="f", traceback="",
            )
        )  # fmt: skip
    assert caplog.messages[:2] == [f"why: {SHOWN}", "100 %"]
    assert caplog.messages[2].endswith(" see='celery -A shop.tasks harness dead-letters show 7'")


def test_cli_hints_name_the_app(place: Place, shell: Shell) -> None:
    """Covers normal output, errors and usage errors."""
    shell.name = "shop.tasks"
    letter_id = place.dead("order-1")
    place.dead("order-2", task="a b")
    assert f"celery -A shop.tasks harness dead-letters replay {letter_id}\n" in shell("job", "order-1").stdout
    for words, code, hint in (
        (("dead-letters", "show", 99), 3, "dead-letters list --status all\n"),
        (("dead-letters", "replay", 99), 3, "dead-letters list --status all\n"),
        (("dead-letters", "show", "order 2"), 2, "job 'order 2'\n"),
        (("inbox", "order-2"), 2, "job order-2\n"),
        (("dead-letters", "replay", "--task", "a b"), 1, "dead-letters replay --task 'a b' --expect 1\n"),
        (("inbox", "cancel", "order-2", "--note", "x"), 3, "job order-2\n"),
        (("alerts", "mute", 5, "--for", "1h", "--reason", "x"), 3, "alerts list\n"),
    ):
        assert shell(*words, code=code).stderr.endswith(f": celery -A shop.tasks harness {hint}")
    older = shell("dead-letters", "list", "--limit", 1).stdout.splitlines()[-1]
    assert older == "next page: celery -A shop.tasks harness dead-letters list --limit 1 --before 2"


def test_check_hint_names_its_target() -> None:
    answer = Diagnosis(Severity.warning, "", "To end it: celery -A yourapp harness resume WHAT")
    assert answer.substitute("WHAT", "job:a b").do == "To end it: celery -A yourapp harness resume 'job:a b'"


def test_check_output_does_not_wrap_commands(place: Place, shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "60")
    shell.name = "shop.tasks"
    shell("pause", "queue:everything that is slow", "--reason", "a deploy")
    found = shell("check", code=None).stdout.splitlines()
    [command] = [line for line in found if "harness resume" in line]
    assert command.strip().endswith("celery -A shop.tasks harness resume 'queue:everything that is slow'")
