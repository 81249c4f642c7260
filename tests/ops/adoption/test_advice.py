"""`harness adopt` on a real worker: what it observes, and what happens when its advice is followed."""

import json
import re
from collections import Counter
from contextlib import contextmanager
from pathlib import Path

import pytest

from harness.ops.adoption.observer import BURST
from tests.features.tracking.shop import Shop
from tests.rigs.workers import until

SOURCE = Path(__file__).with_name("adoptee.py").read_text()
#: The level of each task, and the effects that only observation can reveal.
EXPECTED = {
    "transfer": ("job", []),
    "sweep": ("job", []),
    "report": ("non_atomic", []),
    "consume": ("non_atomic", ["file"]),
    "invalidate": ("non_atomic", ["cache"]),
    "notify": ("non_atomic", []),
    "call_api": ("non_atomic", ["network"]),
    "convert": ("non_atomic", ["subprocess"]),
    "announce": ("tracked", ["on_commit"]),
    "mixed": ("tracked", []),
    "import_rows": ("tracked", []),
    "guarded": ("tracked", []),
    "async_by_base": ("non_atomic", ["coroutine"]),
    "async_by_decorator": ("non_atomic", ["coroutine"]),
    "save_async": ("non_atomic", ["coroutine"]),
    "drain": ("non_atomic", []),
    "bill": ("tracked", []),
    "invoice": ("non_atomic", ["cache"]),
    "next_step": ("non_atomic", []),
}


def send(shop, task, task_id):
    (shop.folder / f"upload-{task_id}").write_text("row")
    options = {"sweep": {"expires": 600}, "report": {"chain": [shop.client.signature("next_step")]}}
    return shop.send(task_id, task=task, **options.get(task if task_id != "fine-report" else "", {}))


@contextmanager
def observe(broker, database, folder):
    """Run each task once, and yield the shop and its reports by task."""
    with Shop(broker, database, folder, app="tests.ops.adoption.adoptee") as shop:
        worker = shop.start()
        results = [send(shop, task, task) for task in EXPECTED]
        until(lambda: all(result.ready() for result in results), 60)
        assert all(result.successful() for result in results), worker.text()
        worker.terminate()
        until(lambda: not worker.alive, 60)
        yield shop, {report["task"]: report for report in json.loads(shop.command("adopt", "--json").stdout)["tasks"]}


def read_line(location):
    return SOURCE.splitlines()[int(location.rpartition(":")[2]) - 1].strip()


def test_report_rests_on_what_the_worker_observed(redis_url, database, tmp_path):
    with observe(redis_url, database, tmp_path) as (shop, reports):
        assert {task: (it["level"], sorted(it["observed"]["effects"])) for task, it in reports.items()} == EXPECTED
        assert read_line(reports["consume"]["observed"]["effects"]["file"][0]) == 'call(upload, "unlink")'
        # Signal receivers, hooks and the publication of its chain's next step have written too.
        assert (reports["report"]["status"], reports["report"]["observed"]["commits"]) == ("no_writes", 0)
        mixed = {"commits": 2, "swallowed_errors": 1, "sent_tasks": ["report"]}
        mixed["databases"] = ["django:default", "django:replica"]
        assert {name: reports["mixed"]["observed"][name] for name in mixed} == mixed

        external = {task for task, it in reports.items() if "effects" in it["options"]}
        assert external == {"notify", "call_api", "convert"}
        assert [task for task, it in reports.items() if "on_expired" in it["options"]] == ["sweep"]
        [loop], [awaited], [autocommit] = (reports[task]["once"] for task in ("import_rows", "save_async", "notify"))
        assert loop["call"] is None
        assert loop["statements"] == ["INSERT ledger"]
        assert read_line(loop["location"]).startswith("db.execute(")
        assert (read_line(awaited["location"]), awaited["call"]) == ("asyncio.run(save(current_task.request.id))", None)
        assert "transaction.atomic()" in autocommit["advice"]
        for task in ("mixed", "transfer"):
            assert [it["call"] for it in reports[task]["once"]] == [None, None]
        assert reports["async_by_decorator"]["once"] == []

        assert all(bool(it["external_reason"]) == (task in external) for task, it in reports.items())
        assert [
            (read_line(it["location"]), it["call"]) for it in reports["drain"]["once"] + reports["bill"]["once"]
        ] == [
            ('write_for_tenant("batch")', None),
            ('write_for_tenant("invoice")', None),
            ("write_for_tenant(line)", None),
        ]

        text = shop.command("adopt", "*", "consume").stdout
        assert re.findall(r"^ \d\. (\w+)", text, re.MULTILINE)[:4] == ["bill", "drain", "sweep", "transfer"]
        assert "other tasks can stay tracked" in text
        assert "convert (" not in text
        assert "add them to track_swallowed: ['next_step']" in text
        assert "+@app.task(name='consume', base=JobTask, atomic=False, retry=())" in text
        assert "This report cannot see" in text
        assert shop.command("adopt", "missing").returncode == 3


@pytest.mark.slow
def test_report_covers_unimported_tasks_and_lost_protection(redis_url, database, tmp_path):
    with Shop(redis_url, database, tmp_path) as shop:
        shop.environment["DEFER_TASK"] = "1"
        worker = shop.start(harness_track_swallowed=["early"])
        shop.send("first", "write", "retry_once", task="deferred")
        until(lambda: ["task_postrun", "SUCCESS"] in shop.events()["first"], 60)
        worker.terminate()
        until(lambda: not worker.alive, 60)

        deferred = shop.command("adopt", "deferred")
        assert deferred.returncode == 0
        assert "It inserts into ledger, and may run twice because it retries." in deferred.stdout
        assert "add its module to the `imports` setting" in deferred.stdout
        warned = [
            task for task in ("early", "late") if "stops leaving dead letters" in shop.command("adopt", task).stdout
        ]
        assert warned == ["early"]


@pytest.mark.slow
def test_new_pool_process_does_not_start_observing_over(redis_url, database, tmp_path):
    with Shop(redis_url, database, tmp_path) as shop:
        worker = shop.start(concurrency=1)
        until(shop.send("first", "patches").successful, 60)
        until(lambda: shop.state.sql("SELECT FROM core.task_profiles"), 60)
        worker.terminate()
        until(lambda: not worker.alive, 60)
        shop.state.sql("UPDATE core.task_profiles SET profile = profile || '{\"version_runs\": 5000}'")

        shop.start(concurrency=1, worker_max_tasks_per_child=BURST // 2)
        until(shop.send("second", "patches").successful, 60)
        until(lambda: shop.state.sql("SELECT FROM core.task_profiles WHERE profile->>'version_runs' = '5001'"), 60)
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


def follow(reports):
    """Return the application's source with every suggested change applied."""
    lines = SOURCE.splitlines()
    for guard in reports["invoice"]["once"]:
        assert guard["advice"].startswith(f"Put this statement in transaction.atomic(), behind `if {guard['call']}:`.")
        number = int(guard["location"].rpartition(":")[2]) - 1
        indent, statement = re.match(r"( *)(.*)", lines[number]).groups()
        lines[number] = f"{indent}with transaction.atomic():\n{indent} if {guard['call']}: {statement}"
    source = "\n".join(lines)
    for task, report in reports.items():
        added = "\n".join(line[1:] for line in report["change"] if line.startswith("+"))
        source, count = re.subn(rf'@app.task\(name="{task}".*', added, source)
        assert count == 1
    return source


@pytest.mark.slow
def test_following_the_advice_loses_nothing(redis_url, database, tmp_path):
    # For a task with an injected fault: its rows, and the reason of its dead letter.
    expected = {
        "error-transfer": (0, "permanent"),
        "kill-transfer": (2, None),
        "error-consume": (1, "permanent"),  # its upload is gone, so the row must stay
        "kill-consume": (1, "permanent"),
        "error-notify": (1, "permanent"),
        "kill-notify": (1, "outcome_unknown"),
        "kill-call_api": (1, "outcome_unknown"),
        "error-save_async": (1, "permanent"),
        "kill-async_by_decorator": (1, None),
        "backlog-drain": (3, None),
        "kill-invoice": (1, None),
    }
    with observe(redis_url, database, tmp_path) as (shop, reports):
        plain = Counter(row.job_id for row in shop.state.sql("SELECT job_id FROM ledger"))
        del reports["invalidate"]  # it stays tracked, so that jobs run in a process that has been instrumented
        reports = {task: report for task, report in reports.items() if report["change"]}
        plain["report"] -= 1  # its chain's next step
        expected = {f"fine-{task}": (plain[task], None) for task in reports} | expected
        (tmp_path / "promoted.py").write_text(follow(reports))
        shop.app, shop.environment["PYTHONPATH"] = "promoted", str(tmp_path)
        shop.start(concurrency=1, harness_relay_poll=0.25)
        until(send(shop, "invalidate", "tracked").successful, 60)
        shop.send("late", task="sweep", expires="2001-01-01T00:00:00+00:00")
        for task_id in expected:
            send(shop, task_id.partition("-")[2], task_id)

        def is_settled():
            shop.state.sql("UPDATE core.inbox SET available_at = clock_timestamp() WHERE available_at > now()")
            return all(map(shop.state.settled, ["late", *expected]))

        until(is_settled, 240)
        reasons = {letter.job_id: letter.reason for letter in shop.state.letters()}
        until(lambda: shop.state.effects("fine-report"))  # its hook writes after the outcome
        assert {task_id: (shop.state.effects(task_id), reasons.pop(task_id, None)) for task_id in expected} == expected
        assert reasons == {}
