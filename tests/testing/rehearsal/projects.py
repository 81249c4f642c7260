"""Run the checks in `project` with pytest, as the tests of a user's project."""

import os
import subprocess
import sys
from pathlib import Path

from tests.project.docs.pages import NO_OTHER_PLUGINS
from tests.rigs import forked

PROJECT = Path(__file__).with_name("project")


def run_checks(
    folder, database, redis_url, *arguments, app="shop", driver="psycopg2", broker=None, is_forked=True, **environment
):
    """Return pytest's output, once every check has passed. `is_forked` skips most of its imports."""
    (folder / "pytest.ini").write_text(f"[pytest]\nharness_app = {app}\npythonpath = {PROJECT}\n")
    kept = {
        name: value for name, value in os.environ.items() if not name.startswith(("PYTEST_", "HARNESS_", "CELERY_"))
    }
    urls = {"DATABASE_URL": database, "CACHE_URL": redis_url, "BROKER_URL": broker or redis_url}
    options = ["-c", folder / "pytest.ini", "--confcutdir", PROJECT, "-p", "no:cacheprovider", "--durations=0"]
    command = [*map(str, options), *NO_OTHER_PLUGINS, *arguments]
    environment = kept | urls | {"DRIVER": driver, "TMPDIR": str(folder), "TERM": "dumb"} | environment
    if is_forked:
        done = forked.celery(["-m", "pytest", *command], environment, PROJECT, timeout=800)
    else:
        done = subprocess.run(
            [sys.executable, "-m", "pytest", *command], cwd=PROJECT, env=environment, capture_output=True, text=True
        )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout
