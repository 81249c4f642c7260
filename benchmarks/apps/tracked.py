"""A tracked task that inserts one row. BENCH_HISTORY in the environment turns the history on."""

import os

from benchmarks.apps.common import create_app, register
from benchmarks.apps.ledger import new_engine
from benchmarks.apps.plain import committing
from harness import Harness

app = create_app("tracked")
app.conf.update(task_acks_late=False, worker_prefetch_multiplier=4)  # Celery's defaults
register(app.task, *committing(new_engine()))
harness = Harness(app, track=["*"], history=bool(os.environ.get("BENCH_HISTORY")), sentry=False)
