"""The names of the adapters in `backends.py`, and a worker that runs on one."""

from uuid import uuid4

from tests.rigs.workers import ForkedWorker, until

OWN = ("own-psycopg2", "own-psycopg")
DJANGO = ("django-psycopg2", "django-psycopg")
SYNC_SESSIONS = ("factory-psycopg2", "flask-psycopg2", "sqlmodel-psycopg")
ASYNC = ("async-asyncpg", "async-psycopg")
SESSIONS = SYNC_SESSIONS + ASYNC
ALL = OWN + DJANGO + SESSIONS


class Site(ForkedWorker):
    app = "tests.transaction.app"

    def send(self, task, job_id=None):
        return self.client.send_task(task, task_id=job_id or uuid4().hex).id

    def wait(self, job_id):
        until(lambda: self.state.settled(job_id), 90, f"{job_id} ends, see {self.log}")
        return job_id

    def notes(self, job_id):
        return [row[0] for row in self.state.sql("SELECT note FROM ledger WHERE job_id = :id ORDER BY id", id=job_id)]
