"""A Django process that sends one plain task, and prints its CPU seconds, resident MiB and number of modules."""

import sys
import time

import django
import psutil  # type: ignore[import-untyped]
from celery import Celery
from django.conf import settings


def main(kind: str, broker: str) -> None:
    app = Celery("web", broker=broker)
    installed = [f"django.contrib.{name}" for name in ("admin", "auth", "contenttypes")]
    if kind == "harness":
        from harness import Harness

        Harness(app, database="django", track=["*"])
        installed.append("harness.contrib.django")
    settings.configure(INSTALLED_APPS=installed)
    django.setup()
    app.task(name="plain")(main).apply_async(("", ""), queue="unserved")
    print(time.process_time(), psutil.Process().memory_info().rss / 2**20, len(sys.modules))


if __name__ == "__main__":
    main(*sys.argv[1:])
