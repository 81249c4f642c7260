"""Build a project from the examples of `howto/sweeps.md`, and operate it."""

import json
import os
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path
from uuid import uuid4

from celery import Celery

from benchmarks.servers import Sql
from harness.testing import Worker
from tests.project.docs.pages import DOCS, ROOT, blocks
from tests.rigs import forked
from tests.rigs.servers import run_sql

PAGE = DOCS / "howto" / "sweeps.md"
VARIANTS = ("sqlalchemy", "sqlalchemy_async", "django", "django_async")
_APP = """
import os
from celery import Celery
from harness import Harness

app = Celery("shop", broker=os.environ["CELERY_BROKER_URL"], include=["shop.tasks", "shop.keyless_tasks"])
app.conf.update(task_default_queue="shop", task_time_limit=300)
"""
_SQLALCHEMY = """
from sqlalchemy import create_engine, make_url
from sqlalchemy.orm import sessionmaker

SessionLocal = sessionmaker(create_engine(make_url(os.environ["DATABASE_URL"]).set(drivername="postgresql+psycopg2")))
harness = Harness(app, sessions=SessionLocal)
"""
_SQLALCHEMY_ASYNC = """
from sqlalchemy import make_url
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

engine = create_async_engine(make_url(os.environ["DATABASE_URL"]).set(drivername="postgresql+asyncpg"))
harness = Harness(app, sessions=async_sessionmaker(engine, expire_on_commit=False))
"""
_SQLALCHEMY_MODELS = """
from datetime import date
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

class Base(DeclarativeBase):
    pass

class Subscription(Base):
    __tablename__ = "subscriptions"
    id: Mapped[int] = mapped_column(primary_key=True)
    is_active: Mapped[bool] = mapped_column(default=True)
    has_card: Mapped[bool] = mapped_column(default=True)
    owed: Mapped[int] = mapped_column(default=0)
    renews_on: Mapped[date]
    sent_for: Mapped[date | None]
"""
_DJANGO_MODELS = """
from django.db import models

class Subscription(models.Model):
    is_active = models.BooleanField(default=True)
    has_card = models.BooleanField(default=True)
    owed = models.IntegerField(default=0)
    renews_on = models.DateField()
    sent_for = models.DateField(null=True)

    class Meta:
        db_table = "subscriptions"
"""
_DJANGO_SETTINGS = """
import dj_database_url

INSTALLED_APPS = ["shop", "harness.contrib.django"]
DATABASES = {"default": dj_database_url.config()}
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
TIME_ZONE = "UTC"
"""


def get_examples(title: str) -> list[str]:
    return [block.text for block in blocks(PAGE) if block.title == title]


def _replace_jobs(module: str, jobs: str) -> str:
    return module[: module.index("@harness.job")] + jobs


def save_project(variant: str, folder: Path, database: str, broker: str) -> dict[str, str]:
    """Write the package `shop`, and return its environment. `shop.keyless_tasks` has a provider without keys."""
    sqlalchemy, sqlalchemy_async, django, django_async = get_examples("shop/tasks.py")
    async_session = "from sqlalchemy.ext.asyncio import AsyncSession\n"
    on_django = 'harness = Harness(app, database="django")\n'
    tasks, setup, models = {
        "sqlalchemy": (sqlalchemy, _SQLALCHEMY, _SQLALCHEMY_MODELS),
        "sqlalchemy_async": (
            async_session + _replace_jobs(sqlalchemy, sqlalchemy_async),
            _SQLALCHEMY_ASYNC,
            _SQLALCHEMY_MODELS,
        ),
        "django": (django, on_django, _DJANGO_MODELS),
        "django_async": (_replace_jobs(django, django_async), on_django, _DJANGO_MODELS),
    }[variant]
    mail, keyless_job = get_examples("shop/mail.py")
    modules = {
        "__init__": "",
        "celery": _APP + setup,
        "models": models,
        "settings": _DJANGO_SETTINGS,
        "tasks": tasks,
        "mail": mail,
        "keyless_tasks": tasks.replace("shop.mail", "shop.keyless_mail"),
        "keyless_mail": _replace_jobs(mail, keyless_job),
    }
    (folder / "shop").mkdir()
    for name, text in modules.items():
        (folder / "shop" / f"{name}.py").write_text(text)
    run_sql(database, *get_examples("schema.sql"))
    environment = {"DATABASE_URL": database, "CELERY_BROKER_URL": broker, "no_proxy": "127.0.0.1"}
    environment["PYTHONPATH"] = f"{folder}{os.pathsep}{ROOT}"
    return environment | ({"DJANGO_SETTINGS_MODULE": "shop.settings"} if variant.startswith("django") else {})


@dataclass
class Provider:
    """A WSGI app that records each invoice with its key. It answers 500 to the next `failures` of them."""

    requests: list[tuple[int, str, str | None]] = field(default_factory=list)
    failures: int = 0

    def __call__(self, environ, start_response):
        invoice = json.loads(environ["wsgi.input"].read(int(environ["CONTENT_LENGTH"])))
        self.requests.append((invoice["id"], invoice["period"], environ.get("HTTP_IDEMPOTENCY_KEY")))
        start_response("500 Lost" if self.failures else "204 No Content", [])
        self.failures = max(0, self.failures - 1)
        return []

    def list_ids(self) -> list[int]:
        return sorted(id for id, _, _ in self.requests)


@dataclass
class Shop:
    """A project with a running worker."""

    folder: Path
    environment: dict[str, str]
    worker: Worker
    sender: Celery
    provider: Provider

    def sql(self, statement: str) -> list:
        return [row[0] for row in run_sql(self.environment["DATABASE_URL"], statement)]

    def add_due(self, count: int, **columns: object) -> None:
        self.sql(
            f"INSERT INTO subscriptions ({', '.join(['renews_on', *columns])}) "
            f"SELECT {', '.join(['current_date - 10', *map(str, columns.values())])} FROM generate_series(1, {count})"
        )

    def list_owed(self) -> list[int]:
        return self.sql("SELECT owed FROM subscriptions ORDER BY id")

    def list_letters(self) -> list[str]:
        """Return the task and reason of each open dead letter."""
        return self.sql("SELECT task || ' ' || reason FROM core.dead_letters WHERE status = 'pending_review'")

    def send_sweep(self, module: str = "tasks", job_id: str | None = None) -> str:
        return self.sender.send_task(f"shop.{module}.sweep", task_id=job_id or str(uuid4()), queue="shop").id

    def sweep(self, module: str = "tasks", job_id: str | None = None, seconds: float = 120) -> None:
        """Run a sweep, and every job that follows from it."""
        self.worker.wait(self.send_sweep(module, job_id), "done", 120)
        self.wait_until_idle(seconds)

    def wait_until_idle(self, seconds: float = 120) -> None:
        with closing(Sql(self.environment["DATABASE_URL"])) as sql:  # connecting costs more than a job does
            self.worker.until(lambda: not sql.rows("SELECT 1 FROM core.inbox LIMIT 1"), seconds, "the inbox is empty")

    def command(self, *arguments: str) -> None:
        done = forked.celery(["-A", "shop.celery", "harness", *arguments], os.environ | self.environment, self.folder)
        assert done.returncode == 0, done.stdout + done.stderr

    def discard_and_let_a_week_pass(self) -> None:
        """Discard the dead letters, and wait until the harness has forgotten every job."""
        letters = self.sql("SELECT id::text FROM core.dead_letters")
        self.command("dead-letters", "discard", *letters, "--note", "Given up")
        self.sql("UPDATE core.processed_jobs SET processed_at = processed_at - interval '8 days'")
        self.sql("UPDATE core.dead_letters SET resolved_at = resolved_at - interval '8 days'")
        self.sql("UPDATE subscriptions SET renews_on = renews_on - 8, sent_for = sent_for - 8")
        self.command("prune")
        assert self.sql("SELECT job_id FROM core.processed_jobs") == []
