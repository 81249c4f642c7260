"""Run the checks in `project` with pytest, as the tests of a user's project."""

import os
import subprocess
import sys
from pathlib import Path

from tests.project.docs.pages import NO_OTHER_PLUGINS

PROJECT = Path(__file__).with_name("project")


def run_checks(folder, database, redis_url, *arguments, app="shop", driver="psycopg2", broker=None, **environment):
    """Return pytest's output, once every check has passed."""
    (folder / "pytest.ini").write_text(f"[pytest]\nharness_app = {app}\npythonpath = {PROJECT}\n")
    kept = {
        name: value for name, value in os.environ.items() if not name.startswith(("PYTEST_", "HARNESS_", "CELERY_"))
    }
    urls = {"DATABASE_URL": database, "CACHE_URL": redis_url, "BROKER_URL": broker or redis_url}
    options = ["-c", folder / "pytest.ini", "--confcutdir", PROJECT, "-p", "no:cacheprovider", "--durations=0"]
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *options, *NO_OTHER_PLUGINS, *arguments],
        cwd=PROJECT,
        env=kept | urls | {"DRIVER": driver, "TMPDIR": str(folder), "TERM": "dumb"} | environment,
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout
