"""A shop whose workers record their runs."""

import zlib

from celery import Celery

from harness import Harness
from harness.features.history.values import RunFilter
from harness.ops.access.identity import Identity
from harness.ops.admin import Admin
from tests.features.tracking.shop import Shop
from tests.rigs.workers import until

APP = "tests.features.history.app"


class RecordingShop(Shop):
    def __init__(self, broker, database, folder):
        super().__init__(broker, database, folder, app=APP)
        self.client = Celery("shop", broker=broker, set_as_current=False)
        self.client.conf.task_default_queue = "jobs"
        self.harness = Harness(self.client, database_url=database, track=["*"], history=True, sentry=False)

    def __exit__(self, *_):
        super().__exit__()
        self.harness.close()

    def runs(self, count, **which):
        """Wait for `count` matching runs, and return all, oldest first."""
        reader = Admin(self.harness, Identity.superuser("ann")).runs
        until(lambda: len(reader.find(RunFilter(**which), limit=count, payload=False)) == count, 120)
        return reader.find(RunFilter(**which), limit=1000)[::-1]

    def stored_text(self):
        return "".join(zlib.decompress(row.runs).decode() for row in self.state.sql("SELECT * FROM core.run_batches"))
