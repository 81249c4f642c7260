"""The backend for `django.tasks`. It needs Django 6."""

import subprocess
import sys
from importlib.metadata import version

import pytest

from tests.rigs.workers import ROOT, ForkedWorker

__test__ = int(version("django").partition(".")[0]) >= 6


class DjangoTasksWorker(ForkedWorker):
    app = "tests.compat.versions.django_tasks_app"


@pytest.mark.parametrize("use_tz", ["1", "0"])
def test_backend_fulfils_the_contract_of_django_tasks(redis_url, database, state, tmp_path, use_tz):
    worker = DjangoTasksWorker(
        redis_url, database, tmp_path / "log", environment={"USE_TZ": use_tz, "TZ": "Asia/Tokyo"}
    )
    command = [sys.executable, "-m", "pytest", "-q", "--tb=short", "--noconftest", "-Wignore", "-o", "markers=redis"]
    command += ["-p", "no:cacheprovider", "tests/compat/versions/django_tasks_cases.py"]
    try:
        done = subprocess.run(command, cwd=ROOT, env=worker.start().environment, capture_output=True, text=True)
    finally:
        worker.end()
    assert done.returncode == 0, done.stdout + done.stderr + worker.text()[-3000:]
