"""A database, a producer and workers that use `harness://`."""

from contextlib import contextmanager

from celery import Celery

from harness import Harness
from tests.rigs.workers import ForkedWorker, State, Worker, until
from tests.transport.queues import configure

URL = "harness://"


class TransportWorker(ForkedWorker):
    app = "tests.transport.app"


class GreenWorker(Worker):
    """gevent has to patch a fresh process."""

    app = TransportWorker.app


class Site:
    """`through` is the URL by which the producer and the workers reach the database, if it is not direct."""

    def __init__(self, url, folder, through=None, **conf):
        self.url, self.through, self.folder, self.conf = url, through or url, folder, conf
        self.state, self.workers, self._harnesses = State(url), [], []
        self.harness = self.connect(URL)
        self.app = self.harness.app
        self.gate = folder / "gate"

    def connect(self, broker, service="tests"):
        """Return the harness of a producer that knows no tasks."""
        app = Celery("tests", broker=broker, set_as_current=False)
        configure(app, self.url)
        app.conf.update(self.conf)
        self._harnesses.append(Harness(app, database_url=self.through, service=service))
        return self._harnesses[-1]

    def start(self, *options, broker=URL, queues="jobs", concurrency=2, **settings):
        log, options = self.folder / f"worker{len(self.workers)}.log", [*options, "-Q", queues]
        settings = {
            "environment": {"DIRECT_URL": self.url, "C_FORCE_ROOT": "1"},
            "options": options,
            **self.conf,
            **settings,
        }
        kind = GreenWorker if "gevent" in options else TransportWorker
        self.workers.append(kind(broker, self.through, log, concurrency=concurrency, **settings))
        return self.workers[-1].start()

    def send(self, task, *args, **options):
        return self.app.send_task(task, args, **options).id

    def send_gated(self, task):
        """Send a task that ends once `gate` exists."""
        return self.send(task, "", str(self.gate))

    def notes(self, task_id):
        return [
            row.note for row in self.state.sql("SELECT note FROM ledger WHERE job_id = :id ORDER BY id", id=task_id)
        ]

    def wait(self, task_id, runs=1):
        """Return the notes of a task once it has started `runs` times."""
        until(lambda: len(self.notes(task_id)) >= runs, 90, f"{runs} runs of {task_id}, see {self.folder}")
        return self.notes(task_id)

    def count(self, condition="true"):
        return self.state.sql(f"SELECT count(*) FROM core.inbox WHERE {condition}")[0][0]

    def drain(self):
        until(lambda: not self.count(), 90, f"an empty inbox, see {self.folder}")

    def close(self):
        for worker in self.workers:
            worker.end()
        for harness in self._harnesses:
            harness.app.close()
            harness.close()
        self.state.close()


@contextmanager
def open_site(servers, folder, **conf):
    url = servers.databases().make()
    site = Site(url, folder, **conf)
    try:
        yield site
    finally:
        site.close()
        servers.databases().drop(url)
