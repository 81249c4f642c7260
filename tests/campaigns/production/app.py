"""The app of the production soak's workers."""

import json
import os

from tests.campaigns.production.tasks import build_tasks

settings = json.loads(os.environ["TEST_SETTINGS"])
app = build_tasks(os.environ["BROKER_URL"], os.environ["HARNESS_DATABASE_URL"], **settings).harness.app
