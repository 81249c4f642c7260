from __future__ import annotations

import json
import sys
from collections.abc import Iterator, Mapping
from typing import Any
from unittest.mock import patch

import pytest
from celery import Celery
from celery.bin.base import CLIContext
from click.testing import CliRunner, Result
from sqlalchemy.orm import Session

from harness.app import Harness
from harness.ops.cli.main import harness as group
from tests.rigs.dead_letters import SERVICE, Place


class Shell:
    """`celery -A yourapp harness …` in this process."""

    name = "yourapp"

    def __init__(self, url: str | None, **settings: Any) -> None:
        self.app = Celery(SERVICE, broker="memory://", set_as_current=False)
        self.harness = Harness(self.app, **({"database_url": url} if url else {}), sentry=False, **settings)
        self.open_gate = False

        @self.harness.job(name="pay", shared=False, can_replay=self.gate)
        def pay(session: Session, account: int, points: int = 1) -> None: ...

    def gate(self, session: Session, arguments: Mapping[str, Any]) -> bool:
        assert arguments == {"account": 7, "points": 1}
        return self.open_gate

    def __call__(self, *words: object, code: int | None = 0, stdin: str | None = None) -> Result:
        context = CLIContext(app=self.app, no_color=True, workdir=None)
        texts = [str(word) for word in words]
        with patch.object(sys, "argv", ["celery", "-A", self.name, "harness", *texts]):
            result = CliRunner().invoke(group, texts, obj=context, input=stdin)
        if result.exception is not None and not isinstance(result.exception, SystemExit):
            raise result.exception
        assert code is None or result.exit_code == code, (result.stdout, result.stderr)
        return result

    def json(self, *words: object, code: int = 0) -> Any:
        return json.loads(self(*words, "--json", code=code).stdout)

    def close(self) -> None:
        self.harness.close()


@pytest.fixture
def shell(place: Place) -> Iterator[Shell]:
    made = Shell(place.url)
    yield made
    made.close()
