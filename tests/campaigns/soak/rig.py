"""The soak's workers and producer, and the accounting of its jobs."""

from __future__ import annotations

from contextlib import closing

from harness.maintenance.replay import replay_many
from tests.campaigns.runner.command import Report, Run
from tests.campaigns.runner.rig import Rig
from tests.campaigns.soak import traces
from tests.campaigns.soak.foreign import QUEUE
from tests.campaigns.soak.history import History
from tests.campaigns.soak.ledger import check, unsettled
from tests.campaigns.soak.producer import Producer
from tests.jobs.enqueue.conftest import Shop
from tests.rigs.workers import ForkedWorker, State, Worker, until

#: Processes in the pool of each worker.
POOLS = (1, 4)
#: Seconds without progress after which the remaining jobs count as stuck, and the overall limit on draining.
QUIET, LONGEST = 90.0, 900.0
#: Seconds that the system must stay idle. RabbitMQ updates its unacknowledged count once a second.
AT_REST = 3.0


class SoakWorker(Worker):
    app = "tests.campaigns.soak.app"


class ForkedSoakWorker(ForkedWorker):
    """A faster-starting worker, for short runs and runs that restart no worker."""

    app = "tests.campaigns.soak.app"


def prepare(state: State) -> None:
    """Create the tables for orders, runs of ordered jobs and external calls."""
    state.sql("CREATE TABLE orders (job_id text PRIMARY KEY, key text, number int)")
    state.sql("CREATE TABLE order_runs (id bigserial PRIMARY KEY, key text, number int, over int[])")
    state.sql("CREATE TABLE calls (job_id text)")


class SoakRig(Rig):
    """Workers of the class `make` and the producer reach both servers through proxies."""

    def __init__(self, run: Run, make: type[Worker], *, private_broker: bool = True) -> None:
        super().__init__(run, private_broker=private_broker, **traces.SETTINGS)
        self._make = make
        self.history = self.enter_context(closing(History(run.folder / "history.jsonl")))
        #: The log tail of each worker that was found dead once the faults were over.
        self.dead_workers: list[str] = []

    def start(self, rate: float) -> None:
        """Start the workers, and send `rate` jobs per second."""
        prepare(self.state)
        traces.install(self.state)
        urls = (self.broker_proxy or self.broker).url, self.database_proxy.url
        settings = {"harness_outage_hold": 10.0, "harness_watch": "worker"}
        environment = {"CANVAS": "1", "SOURCE_URL": self.broker.source_url or ""}
        for size in POOLS:
            self.add_worker(self._make, *urls, concurrency=size, environment=environment, **settings)
        self.workers.start()
        self.start_load(self._produce, Producer(*urls, self.history, self.run.seed, rate, self.broker.source_url))

    def replay(self, letter_ids: list[int]) -> None:
        """Replay dead letters as an operator would."""
        with closing(Shop(self.database)) as shop:
            harness = shop.harness
            replay_many(
                harness.database,
                harness.store,
                "tests",
                letter_ids,
                "operator",
                harness.events,
                reason="checked",
                no_effect=True,
                out_of_order=True,
            )

    def finish(self, min_jobs: int = 0) -> Report:
        """End the load once `min_jobs` may have been accepted, let the jobs drain, and account for each."""
        until(lambda: self.history.taken() >= min_jobs or not self.is_loading, 120, f"{min_jobs} jobs are accepted")
        if min_jobs:  # the faults can refuse every ordered job of a short run
            until(lambda: self.history.has_keyed_job() or not self.is_loading, 120, "an ordered job is accepted")
        self.over.set()
        self.wait_for_load()
        self._settle()
        self._replay_crashed()
        self._settle()
        found = check(self.history, self.state)
        self.workers.stop()
        if left := self._count_messages():
            found.stuck.append(f"{left} messages remain in the broker")
        self.run.log(f"{self.history.operations} send results; {dict(found.ends)}")
        self.run.log(f"dead letters of jobs that could have succeeded: {dict(found.given_up) or 'none'}")
        kinds = {entry.job: entry.kind for entry in self.history.entries.values()}
        traced = traces.check(traces.traces(self.state), kinds)
        self.run.log(traced.line)
        ordered_runs = self.state.sql("SELECT count(*) FROM order_runs")[0][0]
        findings = {name: getattr(found, name) for name in ("lost", "doubled", "stuck", "violations")}
        return Report(
            {"jobs": found.jobs, "ordered_runs": ordered_runs, "traced": traced.jobs},
            findings | {"outside_model": traced.mismatches},
        )

    def _produce(self, producer: Producer) -> None:
        with closing(producer):
            producer.run(self.over)

    def _settle(self) -> None:
        def count_remaining() -> int:
            return len(unsettled(self.history, self.state)) or min(self._count_messages(), 1)

        for _ in self.watch(count_remaining, quiet=QUIET, longest=LONGEST, rest=AT_REST, every=0.3):
            self.dead_workers += [worker.text()[-3000:] for worker in self.workers.revive()]

    def _replay_crashed(self) -> None:
        """Replay the dead letters that injected crashes caused."""
        query = """SELECT id FROM core.dead_letters
            WHERE resolved_at IS NULL AND reason = 'crashed' AND NOT starts_with(job_id, 'crash-for-ever')"""
        if letter_ids := [row.id for row in self.state.sql(query)]:
            self.run.log(f"replaying {len(letter_ids)} jobs that crashed too often")
            self.replay(letter_ids)

    def _count_messages(self) -> int:
        return self.broker.count("jobs") + self.broker.count(QUEUE)
