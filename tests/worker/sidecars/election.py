"""Start several workers, and see which sidecars each one runs."""

import re

from tests.rigs.workers import ForkedWorker, State, client, until


class Fleet:
    """Workers of `tests.worker.sidecars.fleet`. Each one's connections carry its name."""

    worker_class = ForkedWorker

    def __init__(self, broker, database, folder):
        self.broker, self.database, self.folder = broker, database, folder
        self.state, self.client, self.workers = State(database), client(broker), {}

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for worker in self.workers.values():
            worker.end()
        self.state.close()
        self.client.close()

    def start(self, name, *, url=None, variations="", adapter="psycopg2", concurrency=1, **settings):
        environment = {"PGAPPNAME": name, "FLEET": variations, "TEST_ADAPTER": adapter}
        settings |= {"concurrency": concurrency, "environment": environment}
        worker = self.worker_class(self.broker, url or self.database, self.folder / name, **settings)
        self.workers[name] = worker
        worker.app = "tests.worker.sidecars.fleet"
        return worker.start()

    def connections(self, name):
        query = "SELECT FROM pg_stat_activity WHERE application_name = :name AND datname = current_database()"
        return len(self.state.sql(query, name=name))

    def relay_a_retry(self, job_id):
        self.client.send_task("retried", task_id=job_id)
        until(lambda: self.state.effects(job_id), 90, "a relay publishes the retry")


def roles(worker):
    """Return the roles to which the worker has been elected."""
    return set(re.findall(r"elected to run the (\w+)", worker.text()))


def is_fresh(worker, role):
    """Return whether the sidecar was spawned rather than forked."""
    return "harness.worker.sidecars.spawn" in worker.find_sidecar(role).cmdline()
