"""A django-tenants project with a periodic job. Run as a script, it creates its tables and tenants."""

import json
import os
import sys

import django
from celery import current_task
from django.apps import apps
from django.db import connection
from tenant_schemas_celery.app import CeleryApp

from harness import Harness, JobTask
from harness.outcomes.totals import BEAT_ENTRY

app = CeleryApp("shop")
app.conf.redbeat_redis_url = app.conf.broker_url
app.conf.redbeat_lock_key = None  # so that two beats send
app.conf.beat_max_loop_interval = 1
app.conf.beat_schedule = {"report": {"task": "report", "schedule": 2.0}}
app.conf.update(json.loads(os.environ.get("TEST_SETTINGS", "{}")))
harness = Harness(app, database="django", track=["*"])


@app.task(base=JobTask, name="report")
def report():
    request = current_task.request
    with connection.cursor() as cursor:
        row = [request.id, connection.schema_name, request.headers.get(BEAT_ENTRY)]
        cursor.execute("INSERT INTO public.reports VALUES (%s, %s, %s)", row)


if app.conf.get("replaces_schedule"):
    app.finalize()
    app.conf.beat_schedule = {}


def create_tables(*labels):
    with connection.schema_editor() as editor:
        for label in labels:
            for model in apps.get_app_config(label).get_models():
                editor.create_model(model)


if __name__ == "__main__":
    django.setup()
    create_tables("tenants", "django_celery_beat")
    connection.cursor().execute("CREATE TABLE reports (job_id text, tenant text, entry text)")
    for name in sys.argv[1:]:
        connection.set_schema_to_public()
        apps.get_model("tenants", "Client").objects.create(schema_name=name)
        connection.cursor().execute(f"CREATE SCHEMA {name}")
        connection.set_schema(name)
        create_tables("django_celery_beat")
