"""The app of the production soak's workers."""

import gc
import json
import os

from tests.campaigns.production.tasks import build_tasks

gc.set_threshold(700, 10, 10)  # Python's defaults, which the rig raises for short-lived workers
settings = json.loads(os.environ["TEST_SETTINGS"])
app = build_tasks(os.environ["BROKER_URL"], os.environ["HARNESS_DATABASE_URL"], **settings).harness.app
