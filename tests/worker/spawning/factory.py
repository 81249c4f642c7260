"""Build an app that is configured by keywords alone. Variables choose its `SETUP` and its way to `SPAWN`."""

import os
import sys

import billiard
from celery import Celery
from sqlalchemy import create_engine, make_url, text

from harness import Harness
from tests.rigs.apps.keywords import configure_django
from tests.worker.spawning.tasks import SessionLocal

URL = make_url(os.environ["DATABASE_URL"]).set(drivername="postgresql+psycopg2")


def bind_sessions(**_):
    SessionLocal.configure(bind=create_engine(URL, connect_args={"options": "-csearch_path=shop"}))


def use_schema(session, tenant):
    session.execute(text("SET LOCAL search_path = shop"))


def print_event(event):
    print(f"heard {type(event).__name__} {getattr(event, 'job_id', '')}", file=sys.__stderr__, flush=True)


def choose_keywords(setup):
    if setup == "django":
        configure_django(URL, options="-csearch_path=shop")
        return {"database": "django"}
    if setup == "function":
        return {"database_url": URL, "on_begin": use_schema}
    if setup == "lambda":
        return {"database_url": URL, "on_begin": lambda session, tenant: use_schema(session, tenant)}
    if setup == "sessions":
        bind_sessions()
    return {"sessions": SessionLocal}


def create_app():
    app = Celery("shop", broker=os.environ["BROKER_URL"])
    app.conf.task_default_queue = "jobs"
    app.conf.beat_schedule = {"tick": {"task": "credit", "schedule": 0.5}}
    if os.environ["SPAWN"] == "setting":
        app.conf.worker_pool_start_method = "spawn"
    else:
        billiard.set_start_method(os.environ["SPAWN"], force=True)
    harness = Harness(app, track=["*"], track_swallowed=["swallows"], **choose_keywords(os.environ["SETUP"]))
    harness.events.subscribe(print_event)
    return app
