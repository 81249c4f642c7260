"""Measure how fast PostgreSQL alone commits a job's statements, with `pgbench -c 4`."""

from benchmarks.servers import Stage
from benchmarks.standalone import FENCE, Standalone
from harness.dev.postgres import find_binaries

CLIENTS = 4
#: A fence and a ledger row, in a job's three round trips.
SCRIPT = f"""\
BEGIN \\; {FENCE};
INSERT INTO bench.ledger (account_id, points, sent) VALUES (7, 50, 1.5);
COMMIT;
"""


class Pgbench(Standalone):
    """Runs one transaction per job, without a broker."""

    def __init__(self, stage: Stage) -> None:
        super().__init__("pgbench", stage, CLIENTS)
        self._script = stage.folder / "pgbench.sql"
        self._script.write_text(SCRIPT)

    def build_command(self, jobs_each: int) -> list[str]:
        options = ["--no-vacuum", f"--client={CLIENTS}", f"--transactions={jobs_each}", f"--file={self._script}"]
        return [str(find_binaries(None) / "pgbench"), *options, self.stage.postgres.url]
