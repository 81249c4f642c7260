"""Jobs that use Flask's or Django's own database access. TEST_ADAPTER selects Django."""

import os

from celery import Celery, Task

from harness import Harness, Permanent
from tests.rigs.apps.adapters import create_harness, get_adapter

app = Celery("tests", broker=os.environ["BROKER_URL"])
app.conf.update(task_default_queue="jobs", harness_watch="off", harness_relay_poll=0.25)

if get_adapter() == "django":
    from django.db import IntegrityError, connection, transaction

    harness = create_harness(app)

    def add_child(parent: int) -> None:
        try:
            with transaction.atomic(), connection.cursor() as cursor:
                cursor.execute("INSERT INTO children VALUES (%s)", [parent])
        except IntegrityError:
            if parent < 0:
                raise

    harness.job(name="atomic", max_retries=0)(add_child)
    harness.job(name="own_commits", atomic=False)(add_child)
else:
    from flask import Flask
    from flask_sqlalchemy import SQLAlchemy

    web = Flask("shop")
    web.config["SQLALCHEMY_DATABASE_URI"] = os.environ["HARNESS_DATABASE_URL"]
    db = SQLAlchemy(web)

    class FlaskTask(Task):
        def __call__(self, *args, **kwargs):
            with web.app_context():
                return self.run(*args, **kwargs)

    if os.environ.get("CONTEXT_FROM") == "base class":
        app.Task = FlaskTask
        harness = Harness(app)
    else:
        harness = Harness(app, sessions=db)

    class Ledger(db.Model):
        id = db.Column(db.Integer, primary_key=True)

    @harness.job(name="gated", can_replay=lambda session, arguments: Ledger.query.count() > 0)
    def gated() -> None:
        if not Ledger.query.count():
            raise Permanent("the ledger is empty")

    @harness.job(name="always_open", can_replay=lambda session, arguments: True)
    def always_open() -> None:
        raise Permanent("not yet")

    @app.task(name="sweep_in_backoffice")
    def sweep_in_backoffice():
        with Flask("backoffice").app_context():
            return app.tasks["harness.replay"].apply().get(disable_sync_subtasks=False)
