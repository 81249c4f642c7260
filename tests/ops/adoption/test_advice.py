"""`harness adopt` on what a real worker has observed."""

import json
import os
from pathlib import Path

import pytest

from harness.failures.failure import Reason
from harness.ops.adoption.observer import BURST
from tests.features.tracking.shop import Shop
from tests.rigs.dead_letters import SERVICE
from tests.rigs.forked import celery
from tests.rigs.workers import until

SOURCE = Path(__file__).with_name("adoptee.py").read_text()
#: The step of each task, and its effects.
EXPECTED = {
    "transfer": ("django", []),
    "sweep": ("django", []),
    "announce": ("django", ["on_commit"]),
    "import_rows": ("sqlalchemy", []),
    "async_by_base": ("async_sqlalchemy", ["coroutine"]),
    "save_async": ("async_sqlalchemy", ["coroutine"]),
    "consume": ("review", ["file"]),
    "invalidate": ("review", ["cache"]),
    "mixed": ("review", []),
    "call_api": ("ask", ["network"]),
    "convert": ("ask", ["subprocess"]),
    "report": ("keep", []),
    "next_step": ("wait", []),  # every run has logged an error
}


def read_line(location):
    return SOURCE.splitlines()[int(location.rpartition(":")[2]) - 1].strip()


def test_report_rests_on_what_the_worker_observed(redis_url, database, tmp_path):
    with Shop(redis_url, database, tmp_path, app="tests.ops.adoption.adoptee") as shop:
        (tmp_path / "upload-consume").write_text("row")
        options = {"sweep": {"expires": 600}, "report": {"chain": [shop.client.signature("next_step")]}}
        worker = shop.start()
        results = [shop.send(task, task=task, **options.get(task, {})) for task in EXPECTED]
        until(lambda: all(result.ready() for result in results), 60)
        assert all(result.successful() for result in results), worker.text()
        worker.terminate()
        until(lambda: not worker.alive, 60)
        found = json.loads(shop.command("adopt", "--json").stdout)
        text = shop.command("adopt", "*", "consume").stdout

    observed = {it["task"]: it["observed"] for it in found["tasks"]}
    assert {it["task"]: (it["step"]["name"], sorted(it["observed"]["effects"])) for it in found["tasks"]} == EXPECTED
    assert set(found["ranked"]) == EXPECTED.keys() - {"report", "next_step"}
    assert read_line(observed["consume"]["effects"]["file"][0]) == "upload.unlink()"
    # Signal receivers, hooks and the publication of its chain's next step have written too.
    assert observed["report"]["commits"] == 0
    mixed = {"commits": 2, "writes": ["INSERT ledger"], "swallowed_errors": 1, "sent_tasks": ["report"]}
    mixed["databases"] = ["django:default", "django:replica"]
    assert {name: observed["mixed"][name] for name in mixed} == mixed
    assert (observed["import_rows"]["max_commits"], observed["sweep"]["expiring"]) == (3, 1)
    assert "add them to track_swallowed: ['next_step']" in text
    assert "def test_consume_survives_every_fault" in text
    assert "def test_convert_survives_every_fault" not in text


@pytest.mark.slow
def test_report_covers_unimported_tasks_and_lost_runs(redis_url, database, tmp_path):
    with Shop(redis_url, database, tmp_path) as shop:
        shop.environment["DEFER_TASK"] = "1"
        worker = shop.start()
        shop.send("first", "write", "retry_once", task="deferred")
        until(lambda: ["task_postrun", "SUCCESS"] in shop.events()["first"], 60)
        shop.send("killed", "kill")
        assert shop.dead_letter("killed").reason == "crashed"
        worker.terminate()
        until(lambda: not worker.alive, 60)

        deferred = shop.command("adopt", "deferred")
        assert deferred.returncode == 0
        assert "INSERT ledger" in deferred.stdout
        assert "can repeat through observed retries" in deferred.stdout
        assert "add its module to the `imports` setting" in deferred.stdout
        assert "early (1 lost run)" in shop.command("adopt").stdout


@pytest.mark.slow
def test_new_pool_process_does_not_start_observing_over(redis_url, database, tmp_path):
    with Shop(redis_url, database, tmp_path) as shop:
        worker = shop.start(concurrency=1)
        until(shop.send("first", "patches").successful, 60)
        until(lambda: shop.state.sql("SELECT FROM core.task_profiles"), 60)
        worker.terminate()
        until(lambda: not worker.alive, 60)
        shop.state.sql("UPDATE core.task_profiles SET profile = profile || '{\"runs\": 5000}'")

        shop.start(concurrency=1, worker_max_tasks_per_child=BURST // 2)
        until(shop.send("second", "patches").successful, 60)
        until(lambda: shop.state.sql("SELECT FROM core.task_profiles WHERE profile->>'runs' = '5001'"), 60)
        results = [shop.send(f"run-{number}", "patches") for number in range(2 * BURST)]
        until(lambda: all(result.successful() for result in results), 120)
        events = shop.events()
        observed = [any(event[:2] == ["patches", "True"] for event in events[result.id]) for result in results]
        assert observed == [True] * BURST + [False] * BURST


def test_observation_can_be_turned_off(redis_url, database, tmp_path):
    with Shop(redis_url, database, tmp_path) as shop:
        worker = shop.start("solo", harness_track_observe=False)
        shop.send("declined", "write", "raise")
        assert shop.dead_letter("declined").error_type == "ValueError"
        worker.terminate()
        until(lambda: not worker.alive, 60)
        assert shop.state.sql("SELECT FROM core.task_profiles") == []
        assert "harness_track_observe is off" in shop.command("adopt", "early").stdout


def test_job_that_cannot_be_imported_is_not_called_safe_to_replay(tmp_path, place, database):
    (tmp_path / "broken.py").write_text("raise KeyError('PROVIDER_KEY')")
    (tmp_path / "shop.py").write_text(
        "from celery import Celery\n"
        "from harness import Harness\n"
        "app = Celery('tests', broker='memory://', include=['broken'])\n"
        f"harness = Harness(app, service={SERVICE!r}, track=['*'])\n"
    )
    place.dead("a", "pay", reason=Reason.exhausted)
    environment = os.environ | {"HARNESS_DATABASE_URL": database}
    done = celery(["-A", "shop", "harness", "dead-letters", "show", "1"], environment, tmp_path)
    assert "Is a replay safe? Unknown" in done.stdout, done.stderr
