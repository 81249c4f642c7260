"""Install Bugsink in an environment of its own, because it pins Django and sentry-sdk, and run it on loopback."""

import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.rigs.workers import ROOT, until

REQUIREMENT = "bugsink==2.6.2"
ENVIRONMENT = ROOT / ".venv-compat" / "bugsink"
USER = "operator@example.org"
PASSWORD = "dummy-password"
_SETTINGS = """
from bugsink.settings.default import *

SECRET_KEY = "dummy-key"
TIME_ZONE = "UTC"
SNAPPEA = {{"TASK_ALWAYS_EAGER": True}}
EMAIL_BACKEND = "django.core.mail.backends.dummy.EmailBackend"
BUGSINK = {{"BASE_URL": "{url}", "PHONEHOME": False, "INGEST_STORE_BASE_DIR": "{folder}/ingestion"}}
"""
_CREATE_PROJECT = f"""
from django.contrib.auth import get_user_model
from bugsink.app_settings import get_settings
from projects.models import Project, ProjectMembership
from teams.models import Team

assert get_settings().PHONEHOME is False
user = get_user_model().objects.create_superuser({USER!r}, {USER!r}, {PASSWORD!r})
project = Project.objects.create(name="shop", team=Team.objects.create(name="shop"))
ProjectMembership.objects.create(project=project, user=user, accepted=True)
print(project.dsn)
"""


@dataclass(frozen=True)
class Bugsink:
    url: str
    dsn: str


def install() -> None:
    subprocess.run([ROOT / ".ci" / "make_venv", ENVIRONMENT], env=os.environ | {"PYTHON": sys.executable}, check=True)
    pip = [ENVIRONMENT / "bin" / "python", "-m", "pip", "--disable-pip-version-check"]
    subprocess.run([*pip, "install", "--quiet", "--no-compile", REQUIREMENT], check=True)


@contextmanager
def running(folder: Path) -> Iterator[Bugsink]:
    """Run a server with one user and one project, and keep its files in `folder`."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = free.getsockname()
    url = f"http://127.0.0.1:{address[1]}"
    (folder / "bugsink_conf.py").write_text(_SETTINGS.format(url=url, folder=folder))
    manage = ENVIRONMENT / "bin" / "bugsink-manage"
    options = {"cwd": folder, "env": {"PATH": os.environ["PATH"]}, "text": True}
    subprocess.run([manage, "migrate", "--verbosity=0"], check=True, **options)
    dsn = subprocess.check_output([manage, "shell", "--command", _CREATE_PROJECT], **options).split()[-1]

    def is_listening() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(address) == 0

    command = [manage, "runserver", "--noreload", url.removeprefix("http://")]
    with (
        (folder / "bugsink.log").open("w") as log,
        subprocess.Popen(command, stdout=log, stderr=log, **options) as server,
    ):
        try:
            until(is_listening, 60, f"Bugsink listens, see {log.name}")
            yield Bugsink(url, dsn)
        finally:
            server.kill()
