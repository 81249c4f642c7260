"""Measure how fast PostgreSQL alone commits a job's statements, with `pgbench -c 4`."""

from benchmarks.servers import Stage
from benchmarks.variants import Contender
from harness.dev.postgres import find_binaries
from harness.dev.process import ProcessTree

CLIENTS = 4
#: A fence and a ledger row, in a job's three round trips.
SCRIPT = f"""\
BEGIN \\; INSERT INTO core.processed_jobs (job_id, consumer, state, digest)
  VALUES (uuidv7()::text, 'pgbench/bench.credit', 'done', '\\x{"ab" * 32}') ON CONFLICT DO NOTHING;
INSERT INTO bench.ledger (account_id, points, sent) VALUES (7, 50, 1.5);
COMMIT;
"""


class Pgbench(Contender):
    """Runs one transaction per job, without a broker."""

    def __init__(self, stage: Stage) -> None:
        super().__init__("pgbench", stage)
        self._script = stage.folder / "pgbench.sql"
        self._script.write_text(SCRIPT)
        self._each = 0
        self._process: ProcessTree | None = None

    def pids(self) -> list[int]:
        return [self._process.pid] if self._process else []

    def stop(self) -> None:
        if self._process is not None:
            self._process.end()

    def send(self, jobs: int) -> None:
        self._each = -(-jobs // CLIENTS)

    def consume(self, on: bool) -> None:
        if on:
            options = ["--no-vacuum", f"--client={CLIENTS}", f"--transactions={self._each}", f"--file={self._script}"]
            command = [str(find_binaries(None) / "pgbench"), *options, self.stage.postgres.url]
            self._process = ProcessTree(command, folder=self.stage.folder, log=self.log)
        elif self._process is not None:
            self._process.wait(30)
