"""The cases that send jobs from Python. Each lasts until a real worker has committed them all."""

import itertools
import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from celery import chain, group

from benchmarks.apps import wide, wide_plain
from benchmarks.processes import ROOT
from benchmarks.servers import Stage
from benchmarks.width.measure import Case, Timer, timed
from harness.dev.process import ProcessTree

_TIMEOUT = 300
_DJANGO_CASES = {"closures": "Django's on_commit() over one list", "blocks": "Django's atomic() blocks"}
_accounts = itertools.count()


def list_cases(stage: Stage, size: int) -> Iterator[Case]:
    """Yield the cases while a worker of each side runs. `size` is the usual number of jobs."""

    def until_done(send: Callable[[int], object], table: str = "bench.ledger", *, is_one_job: bool = False) -> Timer:
        def work(count: int) -> None:
            query = f"SELECT count(*) FROM {table}"
            wanted = stage.sql.value(query) + (1 if is_one_job else count)
            deadline = time.monotonic() + _TIMEOUT
            send(count)
            while stage.sql.value(query) < wanted:
                if time.monotonic() > deadline:
                    raise TimeoutError(f"{table} did not reach {wanted} rows in {_TIMEOUT} seconds.")
                time.sleep(0.005)

        return timed(work)

    plain = until_done(_delay(wide_plain.credit))
    tasks = {f"A job with {option}": job for option, job in wide.CREDITS.items()}
    tasks |= {
        "A job with once()": wide.credit_once,
        "A Batch": wide.credit_batch,
        "A tracked task": wide.credit_tracked,
    }
    with _worker(stage, "wide"), _worker(stage, "wide_plain"):
        for name, task in tasks.items():
            yield Case(name, size, until_done(_delay(task)), plain)
            stage.sql.rows("DELETE FROM bench.ledger")  # which keeps counting it cheap
        yield Case("enqueue()", size, until_done(_enqueue), plain)
        yield Case("enqueue() with ordering keys", size, until_done(_enqueue_ordered), plain)
        yield Case("enqueue_many()", size, until_done(_enqueue_many), plain)
        yield Case("A group", size, until_done(_group(wide.credit)), until_done(_group(wide_plain.credit)))
        chained = until_done(_chains(wide.credit))
        yield Case("Chains of five", size - size % 5, chained, until_done(_chains(wide_plain.credit)))
        yield Case("Checkpoints", size, until_done(wide.commit_steps.delay), until_done(wide_plain.commit_steps.delay))
        failing = until_done(_delay(wide.fail), "core.dead_letters")
        yield Case("A dead letter", size, failing, until_done(_delay(wide_plain.fail)))
        plain = until_done(_send_dictionaries, is_one_job=True)
        yield Case("Models in one message", 10 * size, until_done(_send_models, is_one_job=True), plain)
        yield Case("Models in an attachment", 10 * size, until_done(_attach_models, is_one_job=True), plain)
    with _worker(stage, "wide_django"), _worker(stage, "wide_django_plain"):
        for task_name, name in _DJANGO_CASES.items():
            sends = (_send_by_name(task_name, queue) for queue in ("wide_django", "wide_django_plain"))
            ours, plain = (until_done(send, is_one_job=True) for send in sends)
            yield Case(name, 10 * size, ours, plain)


@contextmanager
def _worker(stage: Stage, app: str) -> Iterator[None]:
    log = stage.folder / f"{app}.log"
    command = [sys.executable, "-m", "celery", "-A", f"benchmarks.apps.{app}", "worker", "--loglevel=INFO"]
    command += ["--concurrency=2", f"--hostname={app}@bench", "--without-gossip", "--without-mingle"]
    settings = {"DJANGO_SETTINGS_MODULE": "benchmarks.apps.django_settings"} if "django" in app else {}
    process = ProcessTree(command, folder=ROOT, log=log, env=os.environ | settings)
    try:
        process.wait_until(lambda: b" ready." in log.read_bytes(), 60, f"the {app} worker is ready")
        yield
    finally:
        process.end(15)


def _take_accounts(count: int) -> Iterator[int]:
    """Yield new accounts, so that no job is merged with an earlier one or waits for it."""
    return itertools.islice(_accounts, count)


def _delay(task: Any) -> Callable[[int], object]:
    return lambda count: [task.delay(account) for account in _take_accounts(count)]


def _send_by_name(task: str, queue: str) -> Callable[[int], object]:
    return lambda count: wide_plain.app.send_task(task, [count], queue=queue)


def _group(task: Any) -> Callable[[int], object]:
    return lambda count: group(task.si(account) for account in _take_accounts(count)).delay()


def _chains(task: Any) -> Callable[[int], object]:
    return lambda count: [chain([task.si(account) for account in _take_accounts(5)]).delay() for _ in range(count // 5)]


def _enqueue(count: int) -> None:
    for account in _take_accounts(count):
        with wide_plain.Sessions.begin() as session:
            wide.harness.enqueue(session, wide.credit.s(account))


def _enqueue_ordered(count: int) -> None:
    for account in _take_accounts(count):
        with wide_plain.Sessions.begin() as session:
            wide.harness.enqueue(session, wide.credit.s(account), ordering_key=f"key-{account // 5}")


def _enqueue_many(count: int) -> None:
    with wide_plain.Sessions.begin() as session:
        wide.harness.enqueue_many(session, [wide.credit.s(account) for account in _take_accounts(count)])


def _build_items(count: int) -> list[wide.Item]:
    return [wide.Item(sku=f"sku-{number}", cents=number) for number in _take_accounts(count)]


def _send_dictionaries(count: int) -> None:
    wide_plain.store.delay([item.model_dump() for item in _build_items(count)])


def _send_models(count: int) -> None:
    wide.store.delay(_build_items(count))


def _attach_models(count: int) -> None:
    wide.store_attached.delay(wide.harness.attach(_build_items(count)))
