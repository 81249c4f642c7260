"""`harness dev --reload` runs the edited code, and survives an edit that breaks the app."""

import os
import re
import signal
import subprocess
import sys
import urllib.request

import pytest

from harness.dev.edits import EditWatcher, find_source_folders
from harness.dev.process import ServiceError
from tests.dev.running import GONE, Dev
from tests.rigs.forked import Forked, celery
from tests.rigs.workers import ROOT, until

APP = """
from celery import Celery
from harness import Harness

app = Celery("shop", broker="harness://", include=["tasks"])
harness = Harness(app)
"""
TASKS = """
from sqlalchemy import text
from sqlalchemy.orm import Session
from shop import harness

@harness.job(permanent=NameError)
def book(session: Session) -> None:
    session.execute(text("INSERT INTO kept VALUES (:value)"), {"value": VALUE})
"""
WORKER_THAT_EXITS = """
import sys
from celery.signals import worker_init
worker_init.connect(lambda **_: sys.exit(3), weak=False)
"""


def save(file, text):
    """Replace a file in one step, so that the edit causes one reload."""
    draft = file.with_suffix(".draft")
    draft.write_text(text)
    draft.replace(file)


@pytest.fixture
def dev(tmp_path):
    save(tmp_path / "shop.py", APP)
    save(tmp_path / "tasks.py", TASKS)
    (output := tmp_path / "output").touch()
    command = ["-A", "shop", "harness", "dev", "--reload", "--no-flower", "--concurrency=1", "--data=my data"]
    process = Forked(command, tmp_path, {name: value for name, value in os.environ.items() if name not in GONE}, output)
    yield Dev(process, output, tmp_path / "my data")
    process.kill()
    process.wait()


@pytest.mark.slow
@pytest.mark.process
def test_replay_runs_the_fix_that_follows_broken_edits(dev, tmp_path):
    def psql(statement):
        command = dev.wait_for(r"dev \| +(PGPASSWORD=.*)")[1]
        return subprocess.check_output(command, shell=True, cwd=tmp_path, input=statement, text=True)

    def run(*arguments):
        done = celery(["-A", "shop", *arguments], os.environ | dev.environment(), tmp_path)
        assert done.returncode == 0, done.stderr

    dev.wait_for("started; Ctrl-C stops all")
    browser = urllib.request.build_opener(urllib.request.HTTPCookieProcessor())
    link = dev.wait_for(r"dev \| console +((http://\S+/)sign-in\S+)")
    browser.open(link[1]).close()
    started = psql("SELECT pg_postmaster_start_time()")
    psql("CREATE TABLE kept (value text)")
    run("call", "tasks.book")
    until(lambda: "(1 row)" in psql("SELECT id FROM core.dead_letters"), 120, "the NameError has a dead letter")

    save(tmp_path / "tasks.py", TASKS + "VALUE = (")
    dev.wait_for("the app cannot be imported; waiting for an edit")
    assert "SyntaxError" in dev.output
    assert "and a relay" not in dev.output, "harness:// has none"
    browser.open(link[2]).close()

    save(tmp_path / "tasks.py", TASKS + "harness.app.conf.broker_url = 'memory://'")
    dev.wait_for("the app now uses other servers")

    save(tmp_path / "tasks.py", TASKS + WORKER_THAT_EXITS)
    dev.wait_for(r"ended unexpectedly: worker \(status 3\); waiting for an edit")

    save(tmp_path / "tasks.py", TASKS + "VALUE = 'fixed'")
    dev.wait_for(r"dev \| reloaded")
    run("harness", "dead-letters", "replay", "1")
    until(lambda: "fixed" in psql("SELECT value FROM kept"), 120, "the replay has run the new code")
    assert psql("SELECT pg_postmaster_start_time()") == started
    *_, console = re.findall(r"dev \| console +(http://\S+/)sign-in", dev.output)  # another test may take the port
    with browser.open(console) as page:
        assert b"Sign out" in page.read()

    dev.process.send_signal(signal.SIGINT)
    assert dev.process.wait(120) == 0, dev.output
    assert dev.left_over() == []


def test_only_the_python_files_of_the_project_count_as_edits(tmp_path):
    project = tmp_path / ".projects" / "shop"
    names = (".venv/a.py", "env/lib/site-packages/a.py", "shop/.#tasks.py", "notes.txt", "shop/tasks.py")
    for name in names:
        (project / name).parent.mkdir(parents=True, exist_ok=True)
    watcher = EditWatcher([project])
    for name in names:
        (project / name).touch()
    assert until(watcher.poll) == [project / "shop/tasks.py"]
    watcher.close()


def test_package_outside_the_working_directory_is_watched(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert find_source_folders("tests.dev.devapp:app") == [tmp_path, ROOT / "tests"]


def test_missing_watchfiles_is_named(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "watchfiles", None)
    with pytest.raises(ServiceError, match="--reload needs watchfiles: pip install"):
        EditWatcher([tmp_path])
