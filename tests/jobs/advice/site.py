"""A worker of this folder's jobs on one database layer."""

from contextlib import closing, contextmanager
from dataclasses import dataclass

from celery import Celery

from tests.compat.differential.catalogue import Model
from tests.compat.differential.rig import Deployment, deploy
from tests.rigs.advice import find_advice
from tests.rigs.workers import ForkedWorker, State, until


@dataclass
class Site:
    deployment: Deployment
    worker: ForkedWorker
    producer: Celery
    layer: str
    #: A second database.
    other: State

    def sql(self, statement, key):
        return [value for (value,) in self.deployment.state.sql(statement, key=key)]

    def send(self, name):
        """Give a job a status row, and send it under its name as the ID."""
        self.sql("INSERT INTO statuses (key, state) VALUES (:key, 'pending') RETURNING key", name)
        self.producer.send_task(name, task_id=name)

    def run(self, name):
        self.send(name)
        return self.wait_for(name)

    def wait_for(self, key):
        ended = "SELECT state FROM core.processed_jobs WHERE job_id = :key AND state IN ('done', 'dead')"
        return until(lambda: self.sql(ended, key), 120)[0]

    def read_status(self, key):
        return self.sql("SELECT state FROM statuses WHERE key = :key", key)[0]

    def read_rows(self, key):
        return self.sql("SELECT note FROM rows WHERE key = :key ORDER BY id", key)

    def read_error(self, key):
        return self.deployment.state.letter(key).error_message

    def list_warnings(self, name):
        """Return the kinds of the job's warnings. Each of the two pool processes may log its own."""
        kinds = [kind for job, kind in find_advice(self.worker.text()) if job == name]
        assert len(kinds) <= 2
        return sorted(set(kinds))


@contextmanager
def open_site(servers, folder, layer, app="app"):
    other_url = servers.databases().make()
    with deploy(servers, folder) as site, Celery(set_as_current=False) as producer, closing(State(other_url)) as other:
        Model.metadata.create_all(other.engine)
        producer.conf.update(broker_url=site.redis_url, task_default_queue="jobs")
        environment = {"LAYER": layer, "DATABASE_URL": site.database, "OTHER_URL": other_url}
        if layer == "django":
            environment["DJANGO_SETTINGS_MODULE"] = f"{__package__}.django_settings"
        worker = site.make_worker(f"{__package__}.{app}", environment, ["--concurrency", "2"])
        yield Site(site, worker.start(), producer, layer, other)
    servers.databases().drop(other_url)
