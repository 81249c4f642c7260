import os

from celery import Celery

from harness import Harness

app = Celery("shop", broker=os.environ["BROKER_URL"], include=["django_shop.tasks"])
app.conf.update(task_default_queue="shop", task_time_limit=300)
harness = Harness(app, database="django", track=["*"])
