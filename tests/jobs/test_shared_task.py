"""`@shared_task(base=JobTask)` in a Django project. Both have global state, so the project runs in its own process."""

import os
import subprocess
import sys

SETTINGS = 'DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}'
PROJECT = """
from celery import Celery, shared_task
from celery.contrib.django.task import DjangoTask
from django.db import transaction
from harness import Harness, Job, JobTask

@shared_task(base=JobTask)
def greet(job: Job, name: str):
    print(name, job.attempt)

app = Celery("project", broker="memory://", task_always_eager=True, task_eager_propagates=True)
Harness(app)
with transaction.atomic():
    greet.delay_on_commit("committed")
    print(isinstance(greet, DjangoTask))
with transaction.atomic():
    greet.delay_on_commit("rolled back")
    transaction.set_rollback(True)
"""


def test_shared_job_inherits_django_task(shared_database, tmp_path):
    (tmp_path / "settings.py").write_text(SETTINGS)
    environment = os.environ | {"DJANGO_SETTINGS_MODULE": "settings", "HARNESS_DATABASE_URL": shared_database}
    output = subprocess.check_output([sys.executable, "-c", PROJECT], cwd=tmp_path, env=environment, text=True)
    assert output.splitlines() == ["True", "committed 1"]
