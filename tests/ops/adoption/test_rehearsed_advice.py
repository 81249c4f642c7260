"""Observe a billing service on a real worker, apply what `harness adopt` prints, and run the printed rehearsals."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.features.tracking.shop import Shop
from tests.project.docs.pages import NO_OTHER_PLUGINS
from tests.rigs import forked
from tests.rigs.workers import until

SOURCE = Path(__file__).with_name("billing.py").read_text()
#: The decorator that each task gets.
TASKS = {
    "sync": {
        "charge": "@harness.job(defer_commits=True)",
        "charge_monthly": "@harness.job(defer_commits=True, lock='charge_monthly')",
    },
    "async": {"charge_async": "@harness.job(defer_commits=True)"},
    "django": {"bill": "@harness.job"},
}
#: The part of the test module that only the application's author can write.
HELPERS = """
from billing import Sessions, text

def open_account():
    with Sessions.begin() as session:
        return session.scalar(text("INSERT INTO accounts DEFAULT VALUES RETURNING id"))

def read_account(account):
    with Sessions() as session:
        return session.execute(text("SELECT calls, cents FROM accounts WHERE id = :id"), {"id": account}).all()
"""


def observe(stack, broker, database, folder):
    """Run each task once on a worker, and return that worker's environment."""
    (folder / "billing.py").write_text(SOURCE)
    with Shop(broker, database, folder, app="billing") as shop:
        shop.state.sql("CREATE TABLE accounts (id serial PRIMARY KEY, calls int DEFAULT 0, cents int DEFAULT 0)")
        shop.state.sql("INSERT INTO accounts (id) VALUES (0)")
        shop.environment |= {"STACK": stack, "PYTHONPATH": str(folder), "PYTHONDONTWRITEBYTECODE": "1"}
        worker = shop.start(concurrency=1)
        for task in TASKS[stack]:
            until(shop.send(task, 0, task=task, kwargs={"cents": 5}).successful, 60)
        worker.terminate()
        until(lambda: not worker.alive, 60)
    return {name: value for name, value in worker.environment.items() if "PYTEST" not in name}


def follow(source, task, report):
    """Take a task's printed step, and keep its name."""
    decorator = re.search(r"(?m)^    next      .*(@harness.job.*)", report)[1]
    options = decorator.partition("(")[2].removesuffix(")")
    source = source.replace(f'@app.task(name="{task}")', f'@harness.job(name="{task}", {options})')
    if "Make it an async def" in report:
        source = source.replace(f"def {task}(", f"async def {task}(").replace("asyncio.run(", "await (")
    return decorator, source


def fill_in_rehearsal(report):
    printed = re.search(r"(?ms)^    rehearse  (.*?harness_worker\.rehearse.*?\n)", report)[1]
    test = re.sub(r"(?m)^ {14}", "", printed).replace("return ...", "return read_account(account)")
    return test.replace("account = ...", "account = open_account()").replace("cents = ...", "cents = 500")


@pytest.mark.slow
@pytest.mark.parametrize("stack", TASKS)
def test_printed_step_passes_the_printed_rehearsal(stack, redis_url, database, tmp_path):
    environment = observe(stack, redis_url, database, tmp_path)
    source, tests, decorators = SOURCE, HELPERS, {}
    for task in TASKS[stack]:
        done = forked.celery(["-A", "billing", "harness", "adopt", task], environment, tmp_path)
        assert done.returncode == 0, done.stderr
        decorators[task], source = follow(source, task, done.stdout)
        tests += fill_in_rehearsal(done.stdout)
    assert decorators == TASKS[stack]

    (tmp_path / "billing.py").write_text(source)
    (tmp_path / "test_billing.py").write_text(tests)
    (tmp_path / "pytest.ini").write_text("[pytest]\nharness_app = billing:app\n")
    command = [sys.executable, "-m", "pytest", "-pno:django", *NO_OTHER_PLUGINS, "test_billing.py"]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    assert f"{len(decorators)} passed" in done.stdout
    assert "NOT VERIFIED" not in done.stdout
