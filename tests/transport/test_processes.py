"""Programs whose result depends on what else their process has loaded."""

import os
import subprocess
import sys

import pytest

from tests.rigs.workers import ROOT

pytestmark = pytest.mark.process

STATUS_PAGE = """
import kombu
from celery import Celery
from harness import Harness

app = Celery("shop", broker="harness://")
harness = Harness(app)
for _ in range(3):
    app.send_task("mail")
with kombu.Connection("harness://") as connection:
    channel = connection.default_channel
    print(channel.queue_declare("celery", passive=True).message_count, channel.queue_declare("celery").message_count)
    print(connection.SimpleQueue("celery").qsize())
"""
DJANGO_TEST = """
import os, sys
import django
from celery import Celery
from django.conf import settings
from django.test.utils import setup_test_environment
from harness import Harness
from harness.core.errors import ConfigError

engine, broker = sys.argv[1:]
settings.configure(DATABASES={"default": {"ENGINE": f"django.db.backends.{engine}", "NAME": "shop"}})
settings.CELERY_BROKER_URL = broker
django.setup()
setup_test_environment()
app = Celery("shop")
app.config_from_object("django.conf:settings", namespace="CELERY")
harness = Harness(app, database="django")

@app.task
def mail(): ...

try:
    mail.delay()
    print("sent")
except ConfigError as error:
    print(error)
"""
WITHOUT_PSYCOPG_3 = """
import sys
sys.modules["psycopg"] = None
from celery import Celery
from harness import Harness
from harness.ops.checks.run import diagnose

for backend in sys.argv[1:]:
    app = Celery("shop", broker="harness://", backend=backend)
    [finding] = [each for each in diagnose(Harness(app)) if each.name == "broker-support"]
    print(finding.verdict, finding.what)
app.backend.mark_as_done("one", 5)
print(app.AsyncResult("one").get())
"""


def run(script, *arguments, database=""):
    environment = os.environ | {"HARNESS_DATABASE_URL": database}
    command = [sys.executable, "-c", script, *arguments]
    ended = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=280)
    assert ended.returncode == 0, ended.stderr
    return ended.stdout


def test_plain_kombu_connection_reports_queue_sizes(database):
    assert run(STATUS_PAGE, database=database).split() == ["3"] * 3


@pytest.mark.parametrize("engine", ["sqlite3", "postgresql"])
def test_django_test_without_a_test_database_is_told_the_fix(engine):
    assert 'CELERY_BROKER_URL = "memory://"' in run(DJANGO_TEST, engine, "harness://")
    assert run(DJANGO_TEST, engine, "memory://") == "sent\n"


def test_check_names_a_result_backend_that_needs_no_other_driver(database):
    place = database.partition("://")[2]
    guide = (ROOT / "docs" / "howto" / "no-broker.md").read_text()
    scheme = guide.partition('result_backend = "')[2].partition("://")[0]
    backends = f"db+postgresql+psycopg://{place}", f"{scheme}://{place}"
    missing, present, result = run(WITHOUT_PSYCOPG_3, *backends, database=database).splitlines()
    assert missing.startswith("broken result_backend needs psycopg")
    assert f"{scheme}://" in missing
    assert (present.strip(), result) == ("ok", "5")
