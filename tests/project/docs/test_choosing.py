"""The recipes for a status row, a Redis lock, a stored file and a search index give the outcomes that they name."""

import os

import pytest

from tests.project.docs.diffs import side
from tests.project.docs.pages import DOCS, ROOT, blocks, run_tests, save
from tests.rigs import forked
from tests.rigs.servers import run_sql

pytestmark = pytest.mark.process

TABLES = """
    CREATE TABLE reports (id serial PRIMARY KEY, status text);
    CREATE TABLE report_lines (id serial PRIMARY KEY, report_id int REFERENCES reports);
    CREATE TABLE accounts (id serial PRIMARY KEY, points int);
"""
SHOP = """
import os
from celery import Celery
from sqlalchemy import create_engine, make_url
from sqlalchemy.orm import sessionmaker
from harness import Harness

SessionLocal = sessionmaker(create_engine(make_url(os.environ["DATABASE_URL"]).set(drivername="postgresql+psycopg2")))
app = Celery("shop", include=["MODULE"])
harness = Harness(app, sessions=SessionLocal)
"""
DJANGO = {
    "shop.py": """
import os
os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
from celery import Celery
from harness import Harness

app = Celery("shop", broker=os.environ["CELERY_BROKER_URL"], include=["reports.tasks", "reports.effects"])
harness = Harness(app, database="django")
""",
    "settings.py": """
import dj_database_url

INSTALLED_APPS = ["reports"]
DATABASES = {"default": dj_database_url.config()}
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
""",
    "reports/__init__.py": "",
    "reports/models.py": """
from django.db import models

class Report(models.Model):
    status = models.TextField()

    class Meta:
        db_table = "reports"

class ReportLine(models.Model):
    report = models.ForeignKey(Report, models.CASCADE)

    class Meta:
        db_table = "report_lines"
""",
    "reports/effects.py": """
from functools import partial
from pathlib import Path

from django.core.files.base import ContentFile
from django.core.files.storage import FileSystemStorage
from django.db import transaction

from reports.models import ReportLine
from shop import harness

FOLDER = Path(__file__).parent / "stored"

def store(name, overwrite=False):
    storage = FileSystemStorage(FOLDER)
    if overwrite:
        storage.delete(name)
    storage.save(name, ContentFile(b""))

@harness.job(bind=True, autoretry_for=(TimeoutError,), default_retry_delay=0)
def export(self, report_id: int, form: str) -> None:
    ReportLine.objects.create(report_id=report_id)
    if form == "on_commit":
        transaction.on_commit(partial(store, form))
    else:
        store(form, overwrite=form == "overwritten")
    if not self.request.retries:
        raise TimeoutError

@harness.job(bind=True, autoretry_for=(TimeoutError,), default_retry_delay=0, atomic=False)
def export_and_commit(self, report_id: int, form: str) -> None:
    export.__wrapped__.__func__(self, report_id, form)
""",
    "check.py": """
import os, pathlib, django, shop
django.setup()

from harness.testing import Worker
from reports.effects import FOLDER, export, export_and_commit
from reports.models import Report, ReportLine
from reports.tasks import build_report

def create():
    return Report.objects.create(status="pending").pk

def observe(report_id):
    return Report.objects.get(pk=report_id).status, ReportLine.objects.filter(report_id=report_id).count()

def count_rows_and_files(job, form):
    report_id = create()
    worker.wait(job.delay(report_id, form).id, "done")
    worker.until(lambda: list(FOLDER.glob(f"{form}*")), 60)
    return observe(report_id)[1], len(list(FOLDER.glob(f"{form}*")))

(folder := pathlib.Path("worker").resolve()).mkdir()
servers = {"broker_url": os.environ["CELERY_BROKER_URL"], "database_url": os.environ["DATABASE_URL"]}
with Worker("shop", folder, service="shop", **servers) as worker:
    rehearsal = worker.rehearse(lambda: build_report.s(create()), observe)
    assert rehearsal.lasting_error.value_before_replay == ("failed", 0), rehearsal
    assert count_rows_and_files(export, "orphaned") == (1, 2)
    assert count_rows_and_files(export, "overwritten") == (1, 1)
    assert count_rows_and_files(export, "on_commit") == (1, 1)
    assert count_rows_and_files(export_and_commit, "committed") == (2, 2)
""",
}
LOCKS = """
import os
from contextlib import ExitStack
from redis import Redis
from sqlalchemy import text
from harness import Job, NotReady
from shop import SessionLocal, harness

redis = Redis.from_url(os.environ["CELERY_BROKER_URL"])

@harness.job(defer_commits=True)
def waits_for_lock(job: Job, account):
    lock = redis.lock(f"account:{account}", timeout=1)
    if not lock.acquire(blocking=False):
        raise NotReady("the account is locked")
    with ExitStack() as stack, SessionLocal() as session:
        stack.callback(redis.delete, lock.name)
        session.execute(text("UPDATE accounts SET points = 2 * points WHERE id = :id"), {"id": account})
        session.commit()
        job.commit()
"""
LOCK_TESTS = """
import pytest
from locks import *

def rehearse(worker, job):
    def prepare():
        with SessionLocal.begin() as session:
            return job.s(session.scalar(text("INSERT INTO accounts (points) VALUES (4) RETURNING id")))

    def observe(account):
        with SessionLocal() as session:
            return session.scalar(text("SELECT points FROM accounts WHERE id = :id"), {"id": account})

    return worker.rehearse(prepare, observe)

def test_locks(harness_worker):
    with pytest.raises(AssertionError, match="killed before the commit.* 4 +ended as done"):
        rehearse(harness_worker, keeps_lock)
    rehearse(harness_worker, double_points)
    rehearse(harness_worker, waits_for_lock)
"""


@pytest.fixture
def environment(database, redis_url, tmp_path):
    run_sql(database, TABLES)
    (tmp_path / "pytest.ini").write_text("[pytest]\nharness_app = shop:app\n")
    urls = {"DATABASE_URL": database, "HARNESS_DATABASE_URL": database, "CELERY_BROKER_URL": redis_url}
    return os.environ | urls | {"PYTHONPATH": f"{tmp_path}{os.pathsep}{ROOT}"}


def save_status_row_recipes(folder, *titles):
    for block in blocks(DOCS / "howto" / "status-row.md"):
        if block.title in titles:
            save(block, folder)


def test_status_row_survives_every_fault_on_sqlalchemy(environment, tmp_path):
    (tmp_path / "shop.py").write_text(SHOP.replace("MODULE", "reports"))
    save_status_row_recipes(tmp_path, "reports.py", "test_reports.py")
    done = run_tests("test_reports.py", environment, tmp_path)
    assert "1 passed" in done.stdout, done.stdout + done.stderr


def test_status_row_and_stored_files_on_django(environment, tmp_path):
    (tmp_path / "reports").mkdir()
    for name, text in DJANGO.items():
        (tmp_path / name).write_text(text)
    save_status_row_recipes(tmp_path, "reports/tasks.py")
    done = forked.celery(["check.py"], environment, tmp_path, programs=1)
    assert done.returncode == 0, done.stdout + done.stderr


def test_redis_lock_loses_work_unless_it_is_replaced_or_waited_for(environment, tmp_path):
    guide = blocks(DOCS / "howto" / "from-plain-celery.md")
    [diff] = [block.text for block in guide if "redis.lock" in block.text]
    kept = side(diff, "-").replace("@app.task", "@harness.job(atomic=False)").replace("double_points", "keeps_lock")
    (tmp_path / "shop.py").write_text(SHOP.replace("MODULE", "locks"))
    (tmp_path / "locks.py").write_text("\n".join([LOCKS, kept, side(diff, "+")]))
    (tmp_path / "test_locks.py").write_text(LOCK_TESTS)
    done = run_tests("test_locks.py", environment, tmp_path)
    assert "1 passed" in done.stdout, done.stdout + done.stderr
