"""A worker of this folder's app, with a producer and queries."""

from contextlib import contextmanager
from uuid import uuid4

from tests.rigs.dead_letters import Place
from tests.rigs.workers import ForkedWorker, State, client, until


class Site(ForkedWorker):
    app = "tests.delivery.non_atomic.app"

    def send(self, task, job_id=None, **kwargs):
        return self.client.send_task(task, kwargs=kwargs, task_id=job_id or uuid4().hex).id

    def wait(self, job_id):
        until(lambda: self.state.settled(job_id), 120, f"{job_id} ends, see {self.log}")
        return job_id

    def notes(self, job_id):
        return [row[0] for row in self.state.sql("SELECT note FROM ledger WHERE job_id = :id ORDER BY id", id=job_id)]

    def wait_for_note(self, job_id, note, times=1):
        until(lambda: self.notes(job_id).count(note) >= times, 120, f"{job_id} notes {note}, see {self.log}")
        return job_id

    def add_note(self, job_id, note="go"):
        self.state.sql("INSERT INTO ledger (job_id, note) VALUES (:id, :note)", id=job_id, note=note)

    def wait_until_parked(self, job_id):
        return until(lambda: (row := self.state.inbox(job_id)) and row.relay_error and row, 120)

    def get_expiry(self, job_id):
        return self.state.sql("SELECT max(expires_at) FROM core.holders WHERE job_id = :id", id=job_id)[0][0]


@contextmanager
def open_site(broker, database, log, *, adapter="sqlalchemy", site_class=Site, lock_url="", **options):
    site = site_class(broker, database, log, environment={"ADAPTER": adapter, "LOCK_URL": lock_url}, **options)
    site.state, site.client, site.place = State(database), client(broker), Place(database)
    try:
        yield site.start()
    finally:
        site.end()
        site.client.close()
        site.state.close()
        site.place.database.dispose()
