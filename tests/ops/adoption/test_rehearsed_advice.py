"""Observe a billing service on a real worker, apply what `harness adopt` prints, and run the printed rehearsals."""

import ast
import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.features.tracking.shop import Shop
from tests.ops.adoption.advice import apply_diff, read_advice
from tests.project.docs.pages import NO_OTHER_PLUGINS
from tests.rigs import forked
from tests.rigs.workers import until

pytestmark = pytest.mark.slow

SOURCE = Path(__file__).with_name("billing.py").read_text()
TASKS = {
    "sync": ["charge", "charge_quietly", "charge_anyone", "charge_alone"],
    "async": ["charge_async"],
    "django": ["bill", "bill_quietly"],
}
#: The part of the test module that only the application's author can write.
HELPERS = """
from billing import Sessions, text

def choose_account(is_new):
    with Sessions.begin() as session:
        account = session.scalar(text("SELECT nextval('numbers')"))
        if not is_new:
            session.execute(text("INSERT INTO accounts (id) VALUES (:id)"), {"id": account})
    return account

def read_account(account):
    with Sessions() as session:
        return session.execute(text("SELECT calls, cents FROM accounts WHERE id = :id"), {"id": account}).all()
"""
ALTERNATIVE = "If other processes must see its commits at once, or they must survive a failure:\n"
TAKE_LOCK = '    if not store.set(f"lock:{account}", 1, nx=True, ex=600):\n        return\n'
DEBIT = "session.execute(text(DEBIT.format(account, cents)))\n"


class Service:
    """The application in a folder of its own, after one observed run of each of its tasks."""

    def __init__(self, stack, broker, database, folder):
        self.folder = folder
        (folder / "billing.py").write_text(SOURCE)
        with Shop(broker, database, folder, app="billing") as shop:
            shop.state.sql("CREATE TABLE accounts (id int PRIMARY KEY, calls int DEFAULT 0, cents int DEFAULT 0)")
            shop.state.sql("INSERT INTO accounts (id) VALUES (0)")
            shop.state.sql("CREATE SEQUENCE numbers")
            shop.environment |= {"STACK": stack, "PYTHONPATH": str(folder), "PYTHONDONTWRITEBYTECODE": "1"}
            worker = shop.start(concurrency=1)
            for task in TASKS[stack]:
                until(shop.send(task, 0, task=task, kwargs={"cents": 5}).successful, 60)
            worker.terminate()
            until(lambda: not worker.alive, 60)
        self.environment = {name: value for name, value in worker.environment.items() if "PYTEST" not in name}
        self.report = self.adopt(*TASKS[stack])
        print(self.report)

    def adopt(self, *arguments):
        done = forked.celery(["-A", "billing", "harness", "adopt", *arguments], self.environment, self.folder)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def read_choices(self, task):
        first, _, alternative = read_advice(self.report, task).partition(ALTERNATIVE)
        return first, re.sub(r"(?m)^  ", "", alternative)

    def follow(self, *tasks):
        """Return the source with the first choice of each task, and a `raise` in each `except` that it names."""
        advice = "".join(self.read_choices(task)[0] for task in tasks)
        named = {int(line) for line in re.findall(r"Make the except at billing.py:(\d+) raise", advice)}
        lines = SOURCE.splitlines()
        for node in ast.walk(ast.parse(SOURCE)):
            if isinstance(node, ast.ExceptHandler) and node.lineno in named:
                lines[node.end_lineno - 1] += "; raise"
        return apply_diff("\n".join(lines) + "\n", advice)

    def rehearse(self, source, *tasks):
        """Fill in and run the printed rehearsals. Return the tasks that a fault has broken."""
        module = HELPERS
        for task in tasks:
            printed = re.search(rf"(?ms)^{task} \(.*?^    rehearse  (.*?observe\)\n)", self.report)[1]
            test = re.sub(r"(?m)^ {14}", "", printed).replace("return ...", "return read_account(account)")
            test = test.replace("account = ...", f"account = choose_account({task == 'charge_anyone'})")
            module += test.replace("cents = ...", "cents = 500")
        (self.folder / "billing.py").write_text(source)
        (self.folder / "test_billing.py").write_text(module)
        (self.folder / "pytest.ini").write_text("[pytest]\nharness_app = billing:app\n")
        command = [sys.executable, "-m", "pytest", "-rA", "-pno:django", *NO_OTHER_PLUGINS, "test_billing.py"]
        environment = self.environment | {"COLUMNS": "200"}
        output = subprocess.run(command, cwd=self.folder, env=environment, capture_output=True, text=True).stdout
        print(output)
        passed = re.findall(r"(?m)^PASSED \S+::test_(\w+)_survives", output)
        broken = re.findall(r"(?m)^FAILED \S+::test_(\w+)_survives\S+ - \S*RehearsalFailed", output)
        assert sorted(passed + broken) == sorted(tasks)
        assert "not verified" not in output
        return broken


@pytest.fixture
def observe(redis_url, database, tmp_path):
    return lambda stack: Service(stack, redis_url, database, tmp_path)


def edit(source, task, old, new):
    """Replace the first occurrence of a text in a task's function."""
    before, header, rest = source.partition(f"def {task}(")
    assert old in rest
    return before + header + rest.replace(old, new, 1)


def guard(source, task):
    """Put the task's debit behind `once()`."""
    return edit(source, task, DEBIT, f'if harness.once(session, "step-1"): {DEBIT}')


@pytest.mark.parametrize("stack", TASKS)
def test_first_choice_of_one_transaction_passes_the_printed_rehearsal(observe, stack):
    service = observe(stack)
    tasks = [task for task in TASKS[stack] if task != "charge_alone"]
    assert json.loads(service.adopt("--json"))["ranked"][-1] == "export_metrics"
    for task in tasks:
        assert f". {task}\n" in service.adopt()
        assert "Nothing is visible until the end" in service.read_choices(task)[0]
    assert "Unless the task is one transaction" not in service.report
    assert ("defer_commits" in service.report) == (stack != "django")
    assert service.rehearse(service.follow(*tasks), *tasks) == []


def test_advice_for_own_commits_and_a_lock_passes_the_printed_rehearsal(observe):
    service = observe("sync")
    assert 'behind `if harness.once(session, "step-1"):`' in service.report
    locking = guard(service.follow("charge_alone"), "charge_alone")

    assert "Call once() in the transaction that it guards, after any other commit." in service.report
    assert "Replace the lock with lock=" in service.report
    replaced = edit(locking, "charge_alone", TAKE_LOCK, "").replace("retry=())", 'retry=(), lock="name:{account}")')
    replaced = guard(apply_diff(replaced, service.read_choices("charge_anyone")[1]), "charge_anyone")
    assert service.rehearse(replaced, "charge_anyone", "charge_alone") == []

    assert "give it a timeout and raise NotReady" in service.report
    waiting = edit(locking, "charge_alone", "ex=600):\n        return", "ex=1):\n        raise NotReady")
    assert service.rehearse(f"from harness import NotReady\n{waiting}", "charge_alone") == []


def test_printed_rehearsal_fails_if_a_warning_is_ignored(observe):
    service = observe("sync")
    source = guard(service.follow("charge_quietly", "charge_alone").replace("; raise", ""), "charge_alone")
    source = apply_diff(source, service.read_choices("charge_anyone")[1])
    early = 'if not harness.once(session, "step-1"): return\n        ensure_account('
    source = edit(source, "charge_anyone", "ensure_account(", early)
    tasks = ["charge_quietly", "charge_anyone", "charge_alone"]
    assert service.rehearse(source, *tasks) == tasks
