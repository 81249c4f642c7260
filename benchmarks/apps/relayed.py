"""The relay benchmark's job, which records its start time."""

import os

from sqlalchemy import text
from sqlalchemy.orm import Session

from benchmarks.apps.common import create_app
from harness import Harness

STARTED = text("INSERT INTO bench.started (number, at) VALUES (:number, extract(epoch FROM clock_timestamp()))")

app = create_app("relayed")
harness = Harness(app, notify=os.environ.get("BENCH_NOTIFY") != "off", relay=os.environ.get("BENCH_RELAY", "off"))


@harness.job(name="bench.mark", shared=False)
def mark(session: Session, number: int) -> None:
    session.execute(STARTED, {"number": number})
