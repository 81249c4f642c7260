"""An app to inspect with `harness check` and with a worker's startup checks."""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from celery import Celery
from celery.bin.base import CLIContext
from click.testing import CliRunner, Result
from sqlalchemy.orm import Session

from harness import Harness
from harness.core.errors import ConfigError
from harness.ops.checks.run import at_start
from harness.ops.cli.main import harness as group

#: Settings that pass every check except fsync, which the test servers disable.
SOUND = {
    "task_default_queue": "billing",
    "task_time_limit": 300,
    "task_soft_time_limit": 240,
    "worker_prefetch_multiplier": 1,
    "worker_concurrency": 2,
    "broker_transport_options": {"confirm_publish": True, "visibility_timeout": 600},
}


class CheckedApp:
    """An app configured with `SOUND` plus `conf`. The `jobs` function adds its jobs."""

    def __init__(
        self, database: str, broker: str, conf: dict[str, Any] | None = None, jobs: Callable[[Any], Any] | None = None
    ) -> None:
        self.app = Celery("billing", broker=broker, set_as_current=False)
        self.app.conf.update({**SOUND, "harness_database_url": database, "harness_sentry": False, **(conf or {})})
        self.harness = Harness(self.app)

        @self.harness.job(name="pay", shared=False)
        def pay(session: Session, account: int) -> None: ...

        if jobs is not None:
            jobs(self.harness)

    def run(self, *words: str) -> Result:
        """`celery -A app harness check …`."""
        context = CLIContext(app=self.app, no_color=True, workdir=None)
        result = CliRunner().invoke(group, ["check", "--accept", "fsync", *words], obj=context)
        if result.exception is not None and not isinstance(result.exception, SystemExit):
            raise result.exception
        return result

    def report(self, *words: str) -> dict[str, Any]:
        """Return the `--json` output, with the exit status as `code`."""
        result = self.run("--json", *words)
        report: dict[str, Any] = json.loads(result.stdout)
        return report | {"code": result.exit_code}

    def findings(self, *words: str) -> dict[str, dict[str, Any]]:
        """Return the first finding of each check, by name."""
        return {row["name"]: row for row in reversed(self.report(*words)["findings"])}

    def close(self) -> None:
        self.harness.close()
        self.app.close()


@contextmanager
def checked_app(*arguments: Any, **more: Any) -> Iterator[CheckedApp]:
    made = CheckedApp(*arguments, **more)
    try:
        yield made
    finally:
        made.close()


def start(checked: CheckedApp, caplog: pytest.LogCaptureFixture) -> tuple[str, list[str]]:
    """Run the startup checks. Return the fatal error, or '', and the logged lines."""
    caplog.clear()
    with caplog.at_level(logging.WARNING, logger="harness"):
        try:
            at_start(checked.harness)
        except ConfigError as error:
            return str(error), caplog.messages
    return "", caplog.messages


def named(lines: list[str], name: str) -> list[str]:
    return [line for line in lines if line.startswith(f"{name}: ")]
