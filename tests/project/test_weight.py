"""Test which modules a process imports when it only sends tasks."""

import json
import subprocess
import sys
import textwrap

import click
import pytest

from harness.ops.cli.main import harness as group

pytestmark = [pytest.mark.slow, pytest.mark.process]

HEAVY = ("sqlalchemy", "alembic", "pydantic", "psycopg2", "redis", "tenacity", "celery.app.trace", "celery.beat")
HEAVY += tuple(f"harness.{name}" for name in ("db", "store", "delivery", "transaction", "relay", "features", "ops"))
PLAIN = """
    from celery import Celery, chain

    app = Celery("web", broker="memory://")

    @app.task
    def plain(value): ...
"""
DJANGO = """
    import django
    from django.conf import settings

    contrib = [f"django.contrib.{name}" for name in ("admin", "auth", "contenttypes")]
    settings.configure(INSTALLED_APPS=[*contrib, "harness.contrib.django"])
    django.setup()
    from django.contrib import admin

    assert "harness/deadletter/" in [str(each.pattern) for each in admin.site.urls[0]]
"""
REPORT = """
    import json, logging, sys

    loggers = [name for name, each in logging.root.manager.loggerDict.items() if isinstance(each, logging.Logger)]
    print(json.dumps({"modules": [*sys.modules], "loggers": loggers}))
"""


def run(*parts: str) -> dict[str, list[str]]:
    code = "\n".join(map(textwrap.dedent, (*parts, REPORT)))
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout.splitlines()[-1])


def within(names: list[str], *packages: str) -> list[str]:
    return [name for name in names if f"{name}.".startswith(tuple(f"{package}." for package in packages))]


@pytest.mark.parametrize("framework", ["", DJANGO], ids=["celery", "django"])
def test_sending_plain_tasks_loads_nothing_heavy(framework):
    tracking = """
        import uuid
        from harness import Harness

        Harness(app, database="django", track=["*"])
    """
    sending = "plain.delay(uuid.uuid4()); chain(plain.s(1), plain.s()).delay(); app.send_task('other')"
    assert not within(run(PLAIN, tracking, framework, sending)["modules"], *HEAVY)


def test_sending_jobs_loads_no_operations(database):
    sending = f"""
        from harness import Harness, Limit

        harness = Harness(app, database_url={database!r})

        @harness.job(status=True, unique="{{number}}", limits=Limit("mail", concurrency=1))
        def job(number: int): ...

        @harness.job
        def simple(number: int): ...

        job.delay(1), simple.delay(1)
        with harness.database.begin("send") as session, harness.sending(session):
            harness.enqueue(session, job, 2)
            plain.delay(3)
    """
    assert not within(
        run(PLAIN, sending)["modules"],
        "harness.ops",
        "harness.maintenance.prune",
        "harness.maintenance.replay",
        "harness.wiring",
        "alembic",
        "harness.worker.pool.child",
    )


@pytest.mark.parametrize("job", ["", "@harness.job\ndef job(): ..."], ids=["tracking", "job"])
def test_importing_an_app_creates_none_of_celerys_loggers(job):
    """`disable_existing_loggers` would silence them, whereas without the harness they are created afterwards."""
    declared = run(PLAIN, "from harness import Harness; harness = Harness(app, track=['*'])", job)
    added = set(declared["loggers"]) - set(run(PLAIN, "app.Task")["loggers"])
    assert not within([*added], "celery", "kombu", "amqp", "billiard", "redis")


def test_help_imports_no_command():
    showing = "from celery.bin.celery import celery; celery.main(['harness', '--help'], standalone_mode=False)"
    assert not within(
        run(showing)["modules"], "sqlalchemy", "pydantic", "harness.ops.cli.service.check", "harness.dev.server"
    )


def test_help_lists_each_command_as_click_would():
    ours, clicks = click.HelpFormatter(width=200), click.HelpFormatter(width=200)
    group.format_commands(click.Context(group), ours)
    click.Group.format_commands(group, click.Context(group), clicks)
    ours, clicks = (
        sorted(line.split() for line in each.getvalue().splitlines() if line.startswith(" ")) for each in (ours, clicks)
    )
    assert ours == clicks, "apart from the order and the headings"


#: Raise this only for a module that every worker needs. Import any other where it is first used.
WORKER_MODULES = 533


def test_worker_loads_only_the_operations_that_it_runs():
    starting = """
        import gc
        from celery import signals
        from harness import Harness

        Harness(app, database_url="postgresql://127.0.0.1:1/unused", track=["*"])
        signals.worker_init.send(sender=type("Worker", (), {"app": app})())
        assert gc.isenabled()
    """
    modules = run(PLAIN, starting)["modules"]
    assert "harness.wiring" in modules
    assert not within(modules, "harness.ops.admin", "harness.ops.erasing.erasure", "harness.ops.console", "alembic")
    assert len(within(modules, "harness")) <= WORKER_MODULES
