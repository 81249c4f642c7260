"""`make celery-suite`: run Celery's integration suite with plain tasks and with jobs, and compare the results.

Lists, by cause, the tests that pass with plain tasks and fail twice with jobs. Exits with 0 if every cause is a
deliberate restriction.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import subprocess
import sys
import tempfile
from collections import defaultdict
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from redis import Redis

from tests.campaigns.celery_suite.sdist import fetch
from tests.rigs.servers import Servers, end_on_sigterm

ROOT = Path(__file__).resolve().parents[3]
#: Dead letter messages for features that jobs deliberately do not support.
UNSUPPORTED = re.compile(r"replace\(\) is not supported|add_to_chord\(\) is not supported|retry\(\) cannot \w+")
#: Deliberate differences, by a fragment of the test's name.
ON_PURPOSE = {
    "test_trace_log_arguments": "Celery's log lines omit the arguments",
    "test_Inspect::test_active": "a job is acknowledged when it is done",
    "test_Inspect::test_query_task": "a job is acknowledged when it is done",
    "test_Inspect::test_scheduled": "a job with an ETA waits in the inbox instead of a worker",
    "test_mutable_errback_called_by_chord_from_group[": "a frozen ID applies to one send, but the test expects two",
}
#: Settings for the suite's apps, whose tests have short timeouts.
SETTINGS = {"harness_service": "suite", "harness_relay_poll": 0.05, "harness_outage_hold": 10.0}


class Result(NamedTuple):
    """A test's outcome and, if known, its cause."""

    outcome: str
    cause: str = ""


MISSING = Result("", "the test did not run or did not finish")


class Suite:
    """The suite on private servers. `pytest_args` holds extra pytest arguments."""

    def __init__(self, servers: Servers, broker: str, seconds: float, pytest_args: list[str]) -> None:
        self.servers, self.broker, self.seconds, self.pytest_args, self.folder = (
            servers,
            broker,
            seconds,
            pytest_args,
            fetch(),
        )
        (self.folder / "integration-tests-config.json").write_text(json.dumps(SETTINGS))

    def run(self, jobs: bool, tests: list[str]) -> dict[str, Result]:
        """Run the selected tests, or only `tests`, and print pytest's summary line."""
        redis = self.servers.own_redis()
        host = urlsplit(redis.url)
        with Redis.from_url(redis.url) as client:
            client.execute_command("ACL", "SETUSER", "default", "nopass")  # the suite connects without a password
        broker = self.servers.rabbitmq_url() if self.broker == "rabbitmq" else redis.url
        with tempfile.TemporaryDirectory() as folder:
            record = Path(folder, "record")
            record.touch()
            environment = os.environ | {
                "PYTHONPATH": f"{ROOT}{os.pathsep}{self.folder}",
                "HARNESS_DATABASE_URL": self.servers.databases().make(),
                "TEST_BROKER": broker,
                "TEST_BACKEND": redis.url,
                "REDIS_HOST": str(host.hostname),
                "REDIS_PORT": str(host.port),
                "SUITE_RECORD": str(record),
                "SUITE_SECONDS": str(self.seconds),
                "SUITE_JOBS": str(int(jobs)),
            }
            plugins = [
                "-p",
                "celery.contrib.pytest",
                "-p",
                "tests.campaigns.celery_suite.plugin",
                "-p",
                "no:cacheprovider",
            ]
            options = [
                "-q",
                "--tb=short",
                "-W",
                "ignore",
                "--rootdir=.",
                "-c",
                os.devnull,
                "-o",
                "python_classes=test_*",
            ]
            options.append("--continue-on-collection-errors")  # optional dependencies may be missing
            command = [sys.executable, "-m", "pytest", *plugins, *options]
            command += tests or [*self.pytest_args, "t/integration"]
            log = self.folder / ("jobs.log" if jobs else "plain.log")
            with log.open("w") as out:
                subprocess.run(command, cwd=self.folder, env=environment, stdout=out, stderr=out, check=False)
            print(f"{'with jobs' if jobs else 'plain'}: {_last_line(log)}  ({log.relative_to(ROOT)})", flush=True)
            ended = read(record)
        self.servers.discard(redis)
        return ended


def _last_line(log: Path) -> str:
    lines = [line for line in log.read_text(errors="replace").splitlines() if " in " in line and "=" not in line[:1]]
    return lines[-1].strip("= ") if lines else "pytest did not finish"


def read(record: Path) -> dict[str, Result]:
    """Return each test's result, which is that of its worst phase."""
    ended: dict[str, Result] = {}
    for line in record.read_text(encoding="utf-8").splitlines():
        entry = json.loads(line)
        if ended.get(entry["test"], Result("")).outcome != "failed":
            ended[entry["test"]] = Result(entry["outcome"], _cause(entry) if entry["outcome"] == "failed" else "")
    return ended


def _cause(entry: dict[str, Any]) -> str:
    """Return the cause of a failure: the first dead letter during the test, or else the test's own error."""
    for part, purpose in ON_PURPOSE.items():
        if part in entry["test"]:
            return f"on purpose: {purpose}"
    letters = [f"{task}: {reason}: {kind}: {text}" for task, reason, kind, text in entry["letters"]]
    refused = [found[0] for letter in letters if (found := UNSUPPORTED.search(letter))]
    if refused:
        return f"on purpose: {refused[0]}"
    first = (letters or entry["error"].splitlines() or ["?"])[0]
    return re.sub(r"[0-9a-f]{8}-[0-9a-f-]{27}|0x[0-9a-f]+|\d+", "…", first)[:160]


def compare(suite: Suite) -> int:
    """Run both modes, rerun the tests that fail only with jobs, print the differences and return the exit code."""
    plain, jobs = suite.run(False, []), suite.run(True, [])
    passed = [test for test, end in plain.items() if end.outcome == "passed"]
    failed = [test for test in passed if jobs.get(test, MISSING).outcome != "passed"]
    again = suite.run(True, failed) if failed else {}
    by_cause: defaultdict[str, list[str]] = defaultdict(list)
    for test in failed:
        if (end := again.get(test, MISSING)).outcome != "passed":
            by_cause[end.cause].append(test)
    for cause, tests in sorted(by_cause.items(), key=lambda found: -len(found[1])):
        print(f"\n{len(tests)} × {cause}", *tests, sep="\n  ")
    others = sum(len(tests) for cause, tests in by_cause.items() if not cause.startswith("on purpose"))
    differ = sum(map(len, by_cause.values()))
    print(f"\ncelery-suite: passed_plain={len(passed)} differ={differ} not_on_purpose={others}")
    return 1 if others or not passed else 0


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.celery_suite", description=__doc__)
    parser.add_argument("-k", dest="expression", help="select tests, like pytest's -k")
    parser.add_argument("--broker", choices=["rabbitmq", "redis"], default="rabbitmq")
    parser.add_argument("--seconds", type=float, default=120.0, help="timeout per test (default: 120)")
    chosen = parser.parse_args()
    end_on_sigterm()
    servers = Servers()
    try:
        pytest_args = ["-k", chosen.expression] if chosen.expression else []
        return compare(Suite(servers, chosen.broker, chosen.seconds, pytest_args))
    finally:
        servers.close()


if __name__ == "__main__":
    sys.exit(main())
