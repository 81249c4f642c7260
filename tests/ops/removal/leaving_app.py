"""A Django project with django-celery-beat, before and, with PLAIN set, after it has removed the harness."""

import os
import sys

import dj_database_url
import django
from celery import Celery
from django.conf import settings
from django.core.management import call_command
from django.db import connection, transaction
from kombu import Exchange, Queue

settings.configure(DATABASES={"default": dj_database_url.config()}, INSTALLED_APPS=["django_celery_beat"], USE_TZ=True)
django.setup()
app = Celery("shop", broker=os.environ["BROKER"])
app.conf.task_queues = [Queue("celery"), Queue("mail", Exchange("topics", "topic"), "mail.#")]
options = {}
if not os.environ.get("PLAIN"):
    from harness import Harness, JobTask

    harness = Harness(app, database="django", track=["*"])
    options = {"base": JobTask}


def note(name):
    connection.cursor().execute("INSERT INTO effects VALUES (%s)", [name])


@app.task(name="pay", **options)
def pay(name):
    if name == "retried" and options:
        raise ConnectionError("the bank does not answer")
    note(name)


mail = app.task(name="mail")(note)

if __name__ == "__main__" and sys.argv[1] == "prepare":
    from django_celery_beat.schedulers import DatabaseScheduler

    call_command("migrate", verbosity=0)
    app.conf.beat_schedule["digest"] = {"task": "mail", "schedule": 3600, "args": ["digest"]}
    DatabaseScheduler(app).close()
    connection.cursor().execute("CREATE TABLE effects (name text)")
    pay.apply_async(["retried"], task_id="retried")
    pay.apply_async(["scheduled"], task_id="scheduled", countdown=86400)
    mail.apply_async(["reminder"], task_id="reminder", countdown=86400)
elif __name__ == "__main__":
    with transaction.atomic(), harness.sending():
        pay.delay("enqueued")
        mail.apply_async(["routed"], exchange="topics", routing_key="mail.receipt")
        app.send_task("harness.prune")
