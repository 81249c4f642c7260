"""The settings that the workers and producers of these tests share."""

from kombu import Exchange, Queue
from kombu.common import Broadcast

TOPIC = Exchange("orders", "topic")
SERIALIZERS = ["json", "pickle", "yaml"]


def configure(app, database):
    app.conf.task_default_queue = "jobs"
    app.conf.task_queues = [
        Queue("jobs"),
        Queue("other"),
        Queue("created", TOPIC, "order.created"),
        Queue("everything", TOPIC, "order.#"),
        Broadcast("everyone"),
    ]
    app.conf.accept_content = SERIALIZERS
    app.conf.result_backend = f"db+{database}"
    app.conf.task_ignore_result = True
