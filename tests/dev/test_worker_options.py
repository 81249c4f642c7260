"""`harness dev` passes Celery's -Q and -l to its worker."""

import os

import pytest

from tests.dev.running import GONE, Dev
from tests.rigs.forked import Forked, celery
from tests.rigs.servers import run_sql
from tests.rigs.workers import ROOT, until


@pytest.mark.process
def test_dev_reads_the_given_queues_at_the_given_log_level(tmp_path):
    command = ["-A", "tests.dev.devapp", "harness", "dev", f"--data={tmp_path / 'data'}", "--no-console", "--no-flower"]
    clean = {name: value for name, value in os.environ.items() if name not in GONE}
    (output := tmp_path / "output").touch()
    process = Forked([*command, "-Q", "celery,billing", "-l", "warning"], ROOT, clean, output)
    try:
        dev = Dev(process, output, tmp_path / "data")
        dev.wait_for("started; Ctrl-C stops all")
        assert "2 processes, and a relay\n" in dev.output, "it has seen that the worker is ready"
        database = dev.environment()["HARNESS_DATABASE_URL"].replace("+psycopg2", "")
        run_sql(database, "CREATE TABLE kept (value text)")
        call = ["-A", "tests.dev.devapp", "call", "devapp.book", "--args", '["one"]', "--queue", "billing"]
        celery(call, os.environ | dev.environment(), ROOT).check_returncode()
        until(lambda: run_sql(database, "SELECT value FROM kept") == [("one",)], 60)
        assert "INFO/" not in dev.output
    finally:
        process.kill()
        process.wait()
