"""A value above a size limit is refused under a cap on memory and CPU time."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux enforces RLIMIT_AS")


@pytest.mark.parametrize(
    ("limit", "refusal"), [("checkpoint", "state exceeds 16 MiB"), ("message", f"harness:// accepts {128 * 2**20}.")]
)
def test_value_above_the_limit_is_refused(database, limit, refusal):
    command = [sys.executable, "-m", "tests.project.capped", limit, database]
    run = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True)
    assert run.returncode == 0, run.stderr[-3000:]
    assert refusal in run.stdout
