"""The program, for a worker."""

import json
import os

from tests.campaigns.parity.program import create_app, define_tasks

app = create_app(os.environ["BROKER_URL"], os.environ["HARNESS_DATABASE_URL"], json.loads(os.environ["TEST_SETTINGS"]))
app.set_current()
define_tasks(app)
