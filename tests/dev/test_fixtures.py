"""The shared fixtures, and the handling of missing servers."""

import os
import subprocess

import kombu
import pytest

from tests.rigs.forked import celery
from tests.rigs.servers import run_sql
from tests.rigs.workers import ROOT


def test_broker_url_is_an_empty_broker(broker_url: str) -> None:
    with kombu.Connection(broker_url) as connection:
        queue = connection.SimpleQueue("jobs")
        with pytest.raises(queue.Empty):
            queue.get_nowait()
        queue.put({"n": 1})
        message = queue.get(timeout=30)
        assert message.payload == {"n": 1}
        message.ack()
        queue.put({"n": 2})
        queue.close()


def test_database_is_fresh_and_migrated(database: str, empty_database: str) -> None:
    schemas = "SELECT count(*) FROM information_schema.tables WHERE table_schema = 'core'"
    assert run_sql(database, schemas) > [(0,)]
    assert run_sql(empty_database, schemas) == [(0,)]


def collect_without_programs(*tests: str, **env: str) -> subprocess.CompletedProcess[str]:
    command = ["tests/dev/collect.py", "--collect-only", "-q", "-p", "no:cacheprovider", *tests]
    clean = {name: value for name, value in os.environ.items() if name not in ("CI", "RABBITMQ_URL")}
    return celery(command, clean | {"PATH": "/nowhere"} | env, ROOT)


HERE = "tests/dev/test_fixtures.py"
A_PAGE = "tests/worker/flower/test_flower.py::test_login_is_required"
NOT_RUN = "not run: 1 RabbitMQ tests: rabbitmq-server is not installed (apt-get install rabbitmq-server)"
NO_BROWSER = "not run: 1 browser tests: chromium is not installed (apt-get install chromium)"


@pytest.mark.process
def test_missing_rabbitmq_or_browser_deselects_tests_and_is_reported() -> None:
    result = collect_without_programs(HERE, A_PAGE)
    assert result.returncode == 0, result.stdout
    assert [line for line in result.stdout.splitlines() if line.startswith("not run: ")] == [NOT_RUN, NO_BROWSER]
    assert f"{HERE}::test_broker_url_is_an_empty_broker[redis]" in result.stdout
    assert "[rabbitmq]" not in result.stdout
    assert "tests/worker/flower" not in result.stdout


@pytest.mark.process
def test_missing_server_is_an_error_in_ci() -> None:
    result = collect_without_programs(HERE, A_PAGE, CI="true")
    assert result.returncode == 4
    assert NOT_RUN in result.stdout + result.stderr
    assert NO_BROWSER in result.stdout + result.stderr
