"""Start tasks that block in a write, and observe their statements and processes."""

from contextlib import contextmanager
from uuid import uuid4

import psutil

from tests.ops.jobs.hanging import open_site
from tests.rigs.workers import until


def is_alive(pid):
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


@contextmanager
def open_writing_site(broker, database, app_database, folder, no_event_loop="", **options):
    environment = {"APP_DATABASE_URL": app_database, "NO_EVENT_LOOP": no_event_loop}
    with open_site(broker, database, folder, app="writing_app", environment=environment, **options) as made:
        yield made


def is_writing(site, job_id):
    waiting = "SELECT FROM pg_stat_activity WHERE state = 'active' AND query LIKE 'INSERT INTO ledger%' || :id || '%'"
    return bool(site.state.sql(waiting, id=job_id))


def start_writing(site, task, how, **options):
    """Send a task, wait until its INSERT is running and return its ID."""
    job_id = site.shell.app.send_task(task, [how], task_id=uuid4().hex, **options).id
    until(lambda: is_writing(site, job_id), 90, f"the statement waits; see {site.worker.log}")
    return job_id
