"""`harness adopt` on a real worker: what it observes, and what happens when its advice is followed."""

import json
from contextlib import contextmanager
from pathlib import Path

from tests.rigs.workers import until
from tests.tracking.shop import Shop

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
    "announce": ("non_atomic", ["on_commit"]),
    "mixed": ("non_atomic", []),
    "import_rows": ("non_atomic", []),
    "save_async": ("non_atomic", ["coroutine"]),
}


def send(shop, task, task_id):
    (shop.folder / f"upload-{task_id}").write_text("row")
    return shop.send(task_id, task=task, **({"expires": 600} if task == "sweep" else {}))


@contextmanager
def observe(broker, database, folder):
    """Run each task once, and yield the shop and its reports by task."""
    with Shop(broker, database, folder, app="tests.tracking.adoptee") as shop:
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
        # Signal receivers and hooks have written too.
        assert (reports["report"]["status"], reports["report"]["observed"]["commits"]) == ("no_writes", 0)
        mixed = {"commits": 2, "swallowed_errors": 1, "sent_tasks": ["report"]}
        mixed["databases"] = ["django:default", "django:replica"]
        assert {name: reports["mixed"]["observed"][name] for name in mixed} == mixed

        external = {task for task, it in reports.items() if "effects" in it["options"]}
        assert external == {"notify", "call_api", "convert"}
        assert [task for task, it in reports.items() if "on_expired" in it["options"]] == ["sweep"]
        [loop], [awaited], [autocommit] = (reports[task]["once"] for task in ("import_rows", "save_async", "notify"))
        assert 'harness.once(session, f"name:{item}")' in loop["advice"]
        assert loop["statements"] == ["INSERT ledger"]
        assert read_line(loop["location"]) == "with Session(engine) as session, session.begin():"
        assert 'await harness.once(session, "name")' in awaited["advice"]
        assert "transaction.atomic()" in autocommit["advice"]

        text = shop.command("adopt", "con*", "transfer").stdout
        assert "3 tracked tasks: 1 suited to one transaction, 2 to promote with atomic=False." in text
        assert "+@app.task(name='consume', base=JobTask, atomic=False, retry=())" in text
        assert "This report cannot see" in text
        assert shop.command("adopt", "missing").returncode == 3
