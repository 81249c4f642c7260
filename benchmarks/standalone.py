"""The base of contenders that run a fixed number of jobs without a broker."""

from abc import abstractmethod

from benchmarks.processes import ROOT
from benchmarks.servers import Stage
from benchmarks.variants import Contender
from harness.dev.process import ProcessTree

FENCE = f"""INSERT INTO core.processed_jobs (job_id, consumer, state, digest)
  VALUES (uuidv7()::text, 'direct/bench.credit', 'done', '\\x{"ab" * 32}') ON CONFLICT DO NOTHING"""


class Standalone(Contender):
    """Starts a command for each round, which divides the jobs among `clients` connections."""

    def __init__(self, name: str, stage: Stage, clients: int) -> None:
        super().__init__(name, stage)
        self.clients, self._each = clients, 0
        self._process: ProcessTree | None = None

    @abstractmethod
    def build_command(self, jobs_each: int) -> list[str]:
        """Return the command line for one round."""

    def pids(self) -> list[int]:
        return [self._process.pid] if self._process else []

    def stop(self) -> None:
        if self._process is not None:
            self._process.end()

    def send(self, jobs: int) -> None:
        self._each = -(-jobs // self.clients)

    def consume(self, on: bool) -> None:
        if on:
            self._process = ProcessTree(self.build_command(self._each), folder=ROOT, log=self.log)
        elif self._process is not None:
            self._process.wait(30)
