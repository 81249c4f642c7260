"""The log and the dead letter say which error a job raised, and where."""

import asyncio
import re

import pytest

from harness import Permanent
from harness.failures.frames import application_frames
from tests.rigs.specification import broker_url, sender, worker
from tests.rigs.workers import ROOT
from tests.testing.conftest import app, harness, harness_app, harness_database_url

__all__ = ["app", "broker_url", "harness", "harness_app", "harness_database_url", "sender", "worker"]

SOURCE = ROOT / "tests/rigs/apps/specification.py"


def locate(statement, function):
    number = next(n for n, line in enumerate(SOURCE.read_text().splitlines(), 1) if line.strip() == statement)
    return f"{SOURCE}:{number} in {function}"


def test_worker_logs_the_place_of_each_failed_attempt(worker, sender, state):
    sender.send_task("quote", ["kim@example.org"], task_id="q")
    worker.wait_for_log(" deferred job_id=q ")
    state.sql("UPDATE core.inbox SET available_at = now()")
    worker.wait_for_log(" dead job_id=q ")
    deferred, dead = re.findall(r" (?:deferred|dead) job_id=q .*", worker.text())
    inner = locate("return PRICES[customer]", "find_price")
    assert f"location='{inner}'" in deferred
    assert f"""frames='{locate("find_price(customer)", "quote")} > {inner}'""" in dead
    assert not re.search("kim@example.org|PRICES|Traceback", worker.text())
    assert state.letter("q").attempts == 2, "max_retries=1"


def test_frames_of_every_package_of_an_installed_application_are_found(harness, harness_jobs, caplog, tmp_path):
    folder = tmp_path / "site-packages"
    (folder / "depot-1.dist-info").mkdir(parents=True)
    (folder / "depot-1.dist-info/RECORD").write_text("depot/tasks.py,,\ndepot_rules.py,,\n")
    names = {"__name__": "depot.tasks"}
    for file, source in {
        "parser/text.py": "def parse():\n    int('')",
        "depot_rules.py": "def check():\n    parse()",
        "depot/tasks.py": "def load():\n    check()",
    }.items():
        exec(compile(source, folder / file, "exec"), names)
    harness_jobs.run(harness.job(name="load", shared=False)(names["load"]))
    assert f"location='{folder}/depot_rules.py:2 in check'" in caplog.text


@pytest.mark.parametrize("is_dev", [False, True])
def test_message_is_logged_only_on_the_development_servers(harness, harness_jobs, caplog, monkeypatch, is_dev):
    if is_dev:
        monkeypatch.setenv("HARNESS_DEV_FOLDER", ".harness")

    @harness.job(shared=False, max_retries=1)
    def greet(name: str):
        raise ValueError(name)

    greet.delay('\n  File "Kim.py", line 1, in Kim')
    harness_jobs.drain()
    lines = [record.getMessage() for record in caplog.records if record.name == "harness.events"]
    assert [("Kim" in line, "\n" in line) for line in lines] == [(is_dev, False)] * 2


async def fail(name):
    raise {"key": KeyError("price"), "503": ConnectionError("503"), "final": Permanent("closed")}[name]


async def run_all(coroutines):
    async with asyncio.TaskGroup() as group:
        for coroutine in coroutines:
            group.create_task(coroutine)


def test_error_in_a_task_group_is_recorded_under_its_own_name(harness, harness_jobs, caplog):
    @harness.job(shared=False, max_retries=0)
    def sync(names: list[str]):
        asyncio.run(run_all([run_all(map(fail, names))]))

    def run(*names):
        harness_jobs.run(sync, names, job_id=" ".join(names))
        return harness_jobs.assert_dead(job_id=" ".join(names), error=ExceptionGroup)

    key, unavailable, twice, final = run("key"), run("503"), run("503", "503"), run("503", "final")
    assert (key.error_type, key.error_message, unavailable.error_type) == ("KeyError", "'price'", "ConnectionError")
    assert key.fingerprint != unavailable.fingerprint == twice.fingerprint
    assert (final.reason, final.error_message) == ("permanent", "closed")
    assert "ConnectionError: 503" in final.traceback
    assert re.findall(r", in (\w+)", application_frames(key.traceback))[-1] == "fail"
    assert re.findall(r"location='\S+ in (\w+)'", caplog.text) == ["fail"] * 4
