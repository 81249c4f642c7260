"""Run Celery's integration suite with plain tasks and with jobs, and compare the results.

Lists, by cause, the tests that pass with plain tasks and fail with jobs. An unexplained failure is run a second
time. Exits with 0 if every cause is a deliberate restriction. With --tracked, tracked tasks take the place of jobs.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import subprocess
import sys
from collections import defaultdict
from contextlib import ExitStack
from dataclasses import dataclass, replace
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlsplit
from uuid import uuid4

from redis import Redis

from tests.campaigns.celery_suite.sdist import fetch
from tests.rigs.servers import TEMPLATE, Servers, end_on_sigterm, with_database

ROOT = Path(__file__).resolve().parents[3]
#: Dead letter messages for features that jobs deliberately do not support.
UNSUPPORTED = re.compile(r"replace\(\) is not supported|add_to_chord\(\) is not supported|retry\(\) cannot \w+")
#: The error for an app that a test creates by itself, rather than through Celery's fixtures.
NO_HARNESS = "harness:// needs an app with a Harness"
#: The deliberate differences of every task, and then those of jobs, by a fragment of the test's name.
ON_PURPOSE = {
    "test_mutable_errback_called_by_chord_from_group[": "a frozen ID applies to one send, but the test expects two",
    "test_mutable_errback_called_by_chord_from_chain": "a frozen ID applies to one send, but the test expects two",
}
ON_PURPOSE_FOR_JOBS = ON_PURPOSE | {
    "test_trace_log_arguments": "Celery's log lines omit the arguments",
    "test_Inspect::test_active": "a job is acknowledged when it is done",
    "test_Inspect::test_query_task": "a job is acknowledged when it is done",
    "test_Inspect::test_scheduled": "a job with an ETA waits in the inbox instead of a worker",
    "test_chord_header_id_duplicated_on_rabbitmq": "a job runs once, but the test expects its duplicate to run too",
    "test_eager_chord_inside_task": "the chord's body fails, and a job fails if it ignores an applied job's failure",
    "test_replaced_task_nesting_level_0": "delay() waits for a confirm, after which the test resets the worker's flag",
    "test_mem_leak_retry_failures": "a job runs more code, for which tracemalloc's own tables grow; the heap does not",
}
#: Settings for the suite's apps, whose tests have short timeouts.
SETTINGS = {"harness_service": "suite", "harness_relay_poll": 0.2, "harness_outage_hold": 10.0}
#: Tests that name servers other than the rig's. None of them runs a job.
LEFT_OUT = (
    "test_inspect.py::test_Inspect::test_report_with_multiserver_result_backend",
    "test_request_backend_down.py",
    "test_worker.py::test_run_worker",
)
PYTEST = [
    *(sys.executable, "-m", "pytest", "-q", "--tb=short", "-Wignore", "--rootdir=.", "-c", os.devnull),
    *("-p", "celery.contrib.pytest", "-p", "tests.campaigns.celery_suite.plugin", "-p", "no:cacheprovider"),
    *("-o", "python_classes=test_*"),
    *(f"--deselect=t/integration/{test}" for test in LEFT_OUT),
    "--continue-on-collection-errors",  # optional dependencies may be missing
]
#: The runs, which name the logs: without the harness, at either level, and the rerun of the unexplained failures.
PLAIN, JOBS, TRACKED, AGAIN = "plain", "jobs", "tracked", "again"


class Result(NamedTuple):
    """A test's outcome and, if known, its cause."""

    outcome: str
    cause: str = ""


MISSING = Result("", "the test did not run or did not finish")


class Part(NamedTuple):
    """A running pytest process, and the files to which it writes."""

    process: subprocess.Popen[bytes]
    log: Path
    record: Path


@dataclass(frozen=True)
class Suite:
    """The suite in `folder`, on private servers. Its tests mostly wait, so its `parts` run side by side."""

    folder: Path
    servers: Servers
    broker: str
    seconds: float
    parts: int
    level: str

    def run(self, modes: list[str], selection: list[str]) -> list[dict[str, Result]]:
        """Run the tests that the pytest arguments `selection` choose, and return the results of each of `modes`."""
        (self.folder / "integration-tests-config.json").write_text(json.dumps(SETTINGS))
        with ExitStack() as stack:
            started = [[self._start(stack, mode, number, selection) for number in range(self.parts)] for mode in modes]
            for part in chain.from_iterable(started):
                part.process.wait()
                print(f"{part.log.relative_to(ROOT)}: {_last_line(part.log)}", flush=True)
        return [
            {test: end for part in parts for test, end in read(part.record, self.level).items()} for parts in started
        ]

    def _start(self, stack: ExitStack, mode: str, number: int, selection: list[str]) -> Part:
        """Start one part on a broker, result backend and database of its own."""
        log, record = (self.folder / f"{mode}-{number}{suffix}" for suffix in (".log", ".jsonl"))
        record.write_text("")
        redis = self.servers.own_redis()
        stack.callback(self.servers.discard, redis)
        with Redis.from_url(redis.url) as client:
            client.execute_command("ACL", "SETUSER", "default", "nopass")  # the suite connects without a password
        environment = os.environ | {
            "PYTHONPATH": f"{ROOT}{os.pathsep}{self.folder}",
            "TEST_BROKER": self._make_vhost() if self.broker == "rabbitmq" else redis.url,
            "TEST_BACKEND": redis.url,
            "REDIS_HOST": str(urlsplit(redis.url).hostname),
            "REDIS_PORT": str(urlsplit(redis.url).port),
            "SUITE_RECORD": str(record),
            "SUITE_SECONDS": str(self.seconds),
            "SUITE_LEVEL": PLAIN if mode == PLAIN else self.level,
            "SUITE_PART": f"{number}/{self.parts}",
        }
        if mode != PLAIN:
            postgres = self.servers.own_postgres()
            stack.callback(self.servers.discard, postgres)
            environment["HARNESS_DATABASE_URL"] = with_database(postgres.url, TEMPLATE)
            if self.broker == "postgresql":  # the plain tasks run on Redis, for comparison
                environment["TEST_BROKER"] = "harness://"
        with log.open("w") as out:
            process = subprocess.Popen([*PYTEST, *selection], cwd=self.folder, env=environment, stdout=out, stderr=out)
        stack.enter_context(process)
        stack.callback(process.kill)
        return Part(process, log, record)

    def _make_vhost(self) -> str:
        """Return the URL of a new virtual host. RABBITMQ_URL is ignored, because the parts cannot share a queue."""
        return self.servers.rabbitmq().add_vhost(uuid4().hex)


def _last_line(log: Path) -> str:
    lines = [line for line in log.read_text(errors="replace").splitlines() if " in " in line and "=" not in line[:1]]
    return lines[-1].strip("= ") if lines else "pytest did not finish"


def read(record: Path, level: str = JOBS) -> dict[str, Result]:
    """Return each test's result, which is that of its worst phase."""
    ended: dict[str, Result] = {}
    for line in record.read_text(encoding="utf-8").splitlines():
        entry = json.loads(line)
        if ended.get(entry["test"], Result("")).outcome != "failed":
            cause = _cause(entry, level) if entry["outcome"] == "failed" else ""
            ended[entry["test"]] = Result(entry["outcome"], cause)
    return ended


def _cause(entry: dict[str, Any], level: str) -> str:
    """Return the cause of a failure: the first dead letter during the test, or else the test's own error."""
    for part, purpose in (ON_PURPOSE_FOR_JOBS if level == JOBS else ON_PURPOSE).items():
        if part in entry["test"]:
            return f"on purpose: {purpose}"
    letters = [f"{task}: {reason}: {kind}: {text}" for task, reason, kind, text in entry["letters"]]
    refused = [found[0] for letter in letters if (found := UNSUPPORTED.search(letter))]
    if refused:
        return f"on purpose: {refused[0]}"
    if NO_HARNESS in entry["error"]:
        return f"on purpose: {NO_HARNESS}"
    first = (letters or entry["error"].splitlines() or ["?"])[0]
    return re.sub(r"[0-9a-f]{8}-[0-9a-f-]{27}|0x[0-9a-f]+|\d+", "…", first)[:160]


def compare(suite: Suite, selection: list[str]) -> int:
    """Run both modes, rerun the unexplained failures, print the differences and return the exit code."""
    plain, jobs = suite.run([PLAIN, suite.level], selection)
    passed = [test for test, end in plain.items() if end.outcome == "passed"]
    # Some tests skip themselves unless the broker is Redis, which only the plain tasks may be using.
    skipped = [test for test in passed if jobs.get(test, MISSING).outcome == "skipped"]
    failed = [test for test in passed if jobs.get(test, MISSING).outcome != "passed" and test not in skipped]
    if unexplained := [test for test in failed if not jobs.get(test, MISSING).cause.startswith("on purpose")]:
        # Alone this time, because some tests expect dozens of tasks a second.
        jobs |= replace(suite, parts=1).run([AGAIN], unexplained)[0]
    by_cause: defaultdict[str, list[str]] = defaultdict(list)
    for test in failed:
        if (end := jobs.get(test, MISSING)).outcome != "passed":
            by_cause[end.cause].append(test)
    for cause, tests in sorted(by_cause.items(), key=lambda found: -len(found[1])):
        print(f"\n{len(tests)} × {cause}", *tests, sep="\n  ")
    if skipped:
        print(f"\n{len(skipped)} × skipped with the harness", *skipped, sep="\n  ")
    others = sum(len(tests) for cause, tests in by_cause.items() if not cause.startswith("on purpose"))
    differ = sum(map(len, by_cause.values()))
    print(f"\ncelery-suite: passed_plain={len(passed)} skipped={len(skipped)} differ={differ} not_on_purpose={others}")
    return 1 if others or not passed else 0


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.celery_suite", description=__doc__)
    parser.add_argument("-k", dest="expression", help="select tests, like pytest's -k")
    parser.add_argument("--broker", choices=["rabbitmq", "redis", "postgresql"], default="rabbitmq")
    parser.add_argument("--tracked", action="store_true", help="compare tracked tasks, instead of jobs")
    parser.add_argument("--seconds", type=float, default=120.0, help="timeout per test (default: 120)")
    parser.add_argument("--parts", type=int, default=6, help="pytest processes for each mode (default: 6)")
    chosen = parser.parse_args()
    end_on_sigterm()
    servers = Servers()
    try:
        selection = ["-k", chosen.expression or "", "t/integration"]
        level = TRACKED if chosen.tracked else JOBS
        return compare(Suite(fetch(), servers, chosen.broker, chosen.seconds, chosen.parts, level), selection)
    finally:
        servers.close()


if __name__ == "__main__":
    sys.exit(main())
