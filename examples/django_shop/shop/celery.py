import os

from celery import Celery

from harness import Harness

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "shop.settings")

app = Celery("shop")
app.config_from_object("django.conf:settings", namespace="CELERY")
app.autodiscover_tasks()
harness = Harness(app, database="django", track=["*"])
