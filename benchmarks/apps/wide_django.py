"""The Django jobs that `benchmarks.width` measures."""

from celery import Celery

from benchmarks.apps.wide_django_plain import HANDLERS
from harness import Harness

app = Celery("wide_django", set_as_current=False)
app.conf.update(task_default_queue="wide_django", task_time_limit=300)
harness = Harness(app, database="django")
for name, handler in HANDLERS.items():
    harness.job(name=name, shared=False)(handler)
