"""Run jobs on two workers while a scenario breaks a service, then account for every job."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from kombu.exceptions import KombuError
from sqlalchemy import NullPool, create_engine, make_url
from sqlalchemy.orm import Session

from harness.brokers.connection import get_queue_length
from tests.campaigns.failover.app import TABLES, build
from tests.campaigns.runner.command import Run
from tests.campaigns.runner.rig import Rig
from tests.rigs.forked import celery
from tests.rigs.servers import run_sql
from tests.rigs.workers import ROOT, ForkedWorker, until

#: Seconds within which work must resume once the service is back.
RESUME_WITHIN = 15.0
#: Seconds without progress after which the remaining jobs count as stalled or lost.
STALLED_AFTER = 75.0
COUNTS = ("lost", "doubled", "stalled", "wrongly_dead", "attempts_burned")


@dataclass
class Result:
    runs: int
    lost: int
    doubled: int
    stalled: int
    wrongly_dead: int
    attempts_burned: int
    resume_s: float

    @property
    def is_clean(self) -> bool:
        return not any(getattr(self, name) for name in COUNTS)

    def __str__(self) -> str:
        return " ".join(f"{name}={round(value, 1)}" for name, value in vars(self).items())


def _name_follow_ups(effects: Iterable[str]) -> set[str]:
    return {f"{name}+" for name in effects if name.isdigit() and int(name) % 5 == 0}


class FailoverWorker(ForkedWorker):
    app = "tests.campaigns.failover.app"


class FailoverRig(Rig):
    """One scenario's servers, workers and producer.

    Clients reach PostgreSQL through `database_proxy`, which acts as its DNS name: repointing it affects new connections
    only.
    """

    def __init__(self, run: Run, jobs: int) -> None:
        super().__init__(run, wal_level="logical")
        self.folder, self.jobs = run.folder, jobs
        #: Extra arguments for every job.
        self.arguments: dict[str, Any] = {}
        self.enqueue_only = False
        self.expected: set[str] = set()
        self.expected_dead: set[str] = set()

    def __enter__(self) -> FailoverRig:
        self.sql(TABLES)
        return self

    def sql(self, statement: str, *parameters: object) -> list[Any]:
        return run_sql(self.database, statement, *parameters)

    def start(self, broker: str | None = None, **settings: Any) -> None:
        """Start the workers and most of the load. Return when the first jobs are done and others are in flight."""
        urls = broker or self.broker.url, self.database_proxy.url
        self.harness = build(*urls, settings)
        self.callback(self.harness.app.close)
        self.callback(self.harness.close)
        url = make_url(urls[1]).set(drivername="postgresql+psycopg2", query={"application_name": "producer"})
        self._engine = create_engine(url, poolclass=NullPool)
        for _ in range(2):
            self.add_worker(FailoverWorker, *urls, environment={"TEST_FAILOVER": "1"}, **settings)
        self.workers.start()
        self._produce(range(self.jobs * 3 // 4))
        until(lambda: self.sql("SELECT count(*) FROM effects")[0][0] > self.jobs // 10, 120, "the first jobs")

    def enqueue(self, name: str, **arguments: Any) -> None:
        with Session(self._engine) as session, session.begin():
            self.harness.enqueue(session, self.harness.app.tasks["work"], name=name, job_id=name, **arguments)
        self.expected.add(name)

    def command(self, *words: str) -> str:
        """Run a `harness` command as an operator would, and return its output."""
        done = celery(["-A", FailoverWorker.app, "harness", *words], self.workers[0].environment, ROOT)
        return str(done.stdout)

    def point_to(self, port: int) -> None:
        self.database = make_url(self.database).set(port=port).render_as_string(hide_password=False)
        self.database_proxy.aim(self.database)

    def finish(self) -> Result:
        """Send the remaining jobs now that the service is back, wait for all of them and count the outcomes."""
        [(back,)] = self.sql("SELECT clock_timestamp()")
        self._produce(range(self.jobs * 3 // 4, self.jobs))
        self.drain(self._count_remaining, quiet=STALLED_AFTER, every=0.5)
        waiting, missing, effects, dead = self._read_ledger()
        stalled = len(waiting) + (self._count_queued() if missing else 0)
        [(resumed,)] = self.sql("SELECT min(at) FROM effects WHERE at > %s", back)
        return Result(
            runs=len(self.expected | _name_follow_ups(effects)),
            lost=max(0, len(missing) - stalled),
            doubled=sum(count - 1 for count in effects.values()),
            stalled=stalled,
            wrongly_dead=len(dead ^ self.expected_dead),
            attempts_burned=self.sql("SELECT coalesce(sum(attempt - 1), 0) FROM effects")[0][0],
            resume_s=(resumed - back).total_seconds() if resumed else float("inf"),
        )

    def _read_ledger(self) -> tuple[set[str], set[str], dict[str, int], set[str]]:
        """Return the jobs in the inbox, those without an outcome, the effects of each job, and the dead jobs."""
        waiting = {name for (name,) in self.sql("SELECT job_id FROM core.inbox")}
        effects = dict(self.sql("SELECT name, count(*) FROM effects GROUP BY 1"))
        dead = {name for (name,) in self.sql("SELECT job_id FROM core.dead_letters")}
        return waiting, (self.expected | _name_follow_ups(effects)) - effects.keys() - dead, effects, dead

    def _count_remaining(self) -> int:
        waiting, missing, *_ = self._read_ledger()
        return len(waiting | missing)

    def _count_queued(self) -> int:
        with suppress(KombuError, OSError), self.harness.app.connection_for_read() as connection:
            return get_queue_length(connection.default_channel, "jobs")
        return 0

    def _produce(self, numbers: range) -> None:
        self.expected.update(map(str, numbers))
        for part in (numbers[::2], numbers[1::2]):
            self.start_load(self._send, part)

    def _send(self, numbers: range) -> None:
        """Send odd jobs through the inbox and even ones through the broker. Only a send that raised is repeated."""
        for number in numbers:
            name, arguments, pause = str(number), {"follow": number % 5 == 0, **self.arguments}, 0.02
            while not self.over.wait(pause):
                try:
                    if number % 2 or self.enqueue_only:
                        self.enqueue(name, **arguments)
                    else:
                        self.harness.app.tasks["work"].apply_async((name,), arguments, task_id=name)
                    break
                except Exception as error:
                    pause = 0.5
                    with (self.folder / "producer.log").open("a") as log:
                        print(name, repr(error), file=log)
