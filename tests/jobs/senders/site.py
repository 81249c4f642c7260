"""A running shop, with a sender in the caller's process."""

from contextlib import closing, contextmanager

from sqlalchemy.orm import sessionmaker

from tests.jobs.senders import shop
from tests.rigs.workers import ForkedWorker, State, until


class ShopWorker(ForkedWorker):
    app = "tests.jobs.senders.shop:app"


class Site:
    def __init__(self, database, broker, state, worker, harness):
        self.database = database
        self.broker = broker
        self.state = state
        self.worker = worker
        self.harness = harness
        self.tasks = harness.app.tasks
        self.sessions = sessionmaker(harness.app.engine)

    def send(self, order_id, task="ship", **options):
        return self.tasks[task].apply_async([order_id], task_id=order_id, **options)

    def list_seen(self, order_id):
        return [row.address for row in self.state.sql("SELECT address FROM seen WHERE id = :id", id=order_id)]

    def wait_until_seen(self, order_id):
        """Return the addresses that the runs for an order have seen. This gives up long before a job would."""
        return until(lambda: self.list_seen(order_id), 60, f"a job sees order {order_id}")

    def wait_until_parked(self, job_id):
        until(lambda: (row := self.state.inbox(job_id)) and row.sender, 60, f"job {job_id} waits for its sender")

    def add_order(self, order_id):
        self.state.sql("INSERT INTO orders VALUES (:id, 'old')", id=order_id)


@contextmanager
def open_site(servers, folder, broker="redis", environment=None, **settings):
    database = servers.databases().make()
    backend = servers.redis_url()
    url = {"redis": lambda: backend, "rabbitmq": servers.rabbitmq_url}.get(broker, lambda: broker)()
    environment = {"BACKEND": backend} | (environment or {})
    worker = ShopWorker(url, database, folder / "worker.log", environment=environment, **settings)
    harness = shop.build(database, url, backend, **settings)
    try:
        with closing(State(database)) as state, harness.app, closing(harness):
            state.sql(shop.TABLES)
            yield Site(database, url, state, worker.start(), harness)
    finally:
        worker.end()
        harness.app.engine.dispose()
        servers.databases().drop(database)
        if broker == "rabbitmq":
            servers.close_rabbitmq_url(url)
