"""The output and exit codes of `harness check`, and the startup checks of a real worker."""

from __future__ import annotations

import json
import os
import re
import subprocess
from pathlib import Path

import pytest

from tests.ops.checks.rig import checked_app
from tests.rigs import forked

ROOT = Path(__file__).parents[3]
APP = """
from celery import Celery
from sqlalchemy.orm import Session
from harness import Harness

app = Celery("shop", broker="memory://", backend="redis://127.0.0.1:1/0")
harness = Harness(app)

@harness.job(name="pay", acks_late=False)
def pay(session: Session) -> None: ...

@harness.job(name="refund", consumer="pay")
def refund(session: Session) -> None: ...
"""


def celery(folder: Path, database: str, *words: str) -> subprocess.CompletedProcess[str]:
    (folder / "shop.py").write_text(APP)
    environment = os.environ | {"HARNESS_DATABASE_URL": database, "COLUMNS": "80"}
    return forked.celery(["-A", "shop", *words], environment, folder)


def test_worker_exits_and_lists_every_broken_check(empty_database: str, tmp_path: Path) -> None:
    ended = celery(tmp_path, empty_database, "worker", "-P", "solo", "-c", "1")
    printed = ended.stdout + ended.stderr
    assert ended.returncode != 0
    for line in (
        "same-consumer: The jobs pay and refund",
        "schema: The schema 'core'",
        "pool: The pool is solo",
    ):
        assert line in printed
    assert "Traceback" not in printed


def test_command_fails_without_a_traceback(empty_database: str, tmp_path: Path) -> None:
    ended = celery(tmp_path, empty_database, "harness", "check")
    assert ended.returncode == 1, ended.stderr
    assert ended.stdout.startswith("BROKEN  same-consumer\n")
    assert "celery -A shop harness migrate" in " ".join(ended.stdout.split())
    assert "chords" not in ended.stdout, "the app has none"
    assert "Traceback" not in ended.stdout + ended.stderr


def test_passed_checks_are_counted_and_named_only_with_verbose(sound_database: str) -> None:
    with checked_app(sound_database, "memory://") as checked:
        brief, verbose = (checked.run(*words).stdout for words in ((), ("--verbose",)))
    assert ("same-consumer" in brief, "same-consumer" in verbose) == (False, True)
    assert re.search(r"\d+ ok$", brief)


def test_output_fits_80_columns(sound_database: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    conf = {"task_always_eager": True, "accept_content": ["pickle"], "task_acks_on_failure_or_timeout": False}
    with checked_app(sound_database, "redis://:secret@127.0.0.1:1/0", conf | {"harness_watch": "off"}) as checked:
        text = checked.run().stdout
    lines = text.splitlines()
    assert max(map(len, lines)) <= 80
    assert "secret" not in text
    heads = [line.split()[0] for line in lines if line.split(" ")[0].isupper()]
    assert heads == ["BROKEN", "BROKEN", "WARNING", "WARNING", "CORRECTED", "ACCEPTED"]
    assert "Not checked: the broker cannot be reached. (redis-eviction," in text
    assert " checks: 2 broken, 2 warnings, 7 unknown, 1 corrected, 1 accepted, " in lines[-1]
    total, *parts = map(int, re.findall(r"\d+", lines[-1]))  # without the checks of another broker
    assert (total, len(parts)) == (sum(parts), 6)


def test_exit_codes(sound_database: str) -> None:
    with checked_app(sound_database, "memory://") as checked:
        assert checked.run().exit_code == 0
        assert checked.run("--strict").exit_code == 1
        assert checked.run("--strict", "--accept", "broker-transport").exit_code == 0
        assert checked.run("--accept", "nonsense").exit_code == 2
        checked.app.conf.task_always_eager = True
        assert checked.run().exit_code == 1
        assert checked.run("--accept", "always-eager").exit_code == 0


def test_json_lists_broken_findings_first(sound_database: str) -> None:
    with checked_app(sound_database, "memory://") as checked:
        result = checked.run("--json")
        report = json.loads(result.stdout)
        assert report["ok"] is True
        assert report["counts"]["accepted"] == 1
        assert sum(report["counts"].values()) == len(report["findings"])
        assert set(report["findings"][0]) == {"name", "verdict", "what", "means", "do", "about", "crashed"}
        assert {finding["crashed"] for finding in report["findings"]} == {False}
        checked.app.conf.task_always_eager = True
        report = checked.report()
        assert (report["ok"], report["findings"][0]["name"]) == (False, "always-eager")


def test_unreachable_servers_are_reported_without_passwords() -> None:
    with checked_app("postgresql://me:secret@127.0.0.1:1/none", "amqp://me:secret@127.0.0.1:1//") as checked:
        report = checked.report()
        assert report["code"] == 1
        broken = [row["name"] for row in report["findings"] if row["verdict"] == "broken"]
        assert broken == ["database", "broker"]
        assert "secret" not in str(report)


def test_unknown_broker_scheme_is_broken(sound_database: str) -> None:
    with checked_app(sound_database, "nonsense://somewhere") as checked:
        assert checked.findings()["broker"]["verdict"] == "broken"
