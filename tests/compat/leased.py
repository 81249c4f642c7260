"""Run an application of `app/` on the current code or on a release."""

import json
import signal
import subprocess
import sys
from contextlib import ExitStack, closing
from pathlib import Path

from harness.dev.process import ProcessTree
from tests.compat.app import leased_shop
from tests.rigs.forked import Forked
from tests.rigs.servers import run_sql
from tests.rigs.workers import ROOT, until

APPS = Path(leased_shop.__file__).parent


class Site(ExitStack):
    """A database, a broker, the gates of their jobs, and the processes of the application in `script`."""

    def __init__(self, script, database, broker, folder):
        super().__init__()
        self.script = script
        self.database = database
        self.folder = folder
        self.gates = leased_shop.Gates(folder)
        self.environment = {
            "HARNESS_DATABASE_URL": database,
            "CELERY_BROKER_URL": broker,
            "SHOP_GATES": str(folder),
        }

    def start_worker(self, release, queues="shop", concurrency=3):
        """Start a worker and wait until it is ready."""
        command = ["--workdir", str(APPS), "-A", f"{self.script.stem}:app", "worker"]
        command += ["-lINFO", f"-c{concurrency}", f"-Q{queues}", f"-n{queues}@test"]
        command += ["--without-gossip", "--without-mingle"]
        log = self.folder / f"{queues}.log"
        env = release.environment(**self.environment)
        if release.tree == ROOT:  # the code that these tests have imported
            log.touch()
            worker = Forked(command, self.folder, env, log)
        else:
            command = [sys.executable, "-m", "celery", *command]
            worker = ProcessTree(command, folder=self.folder, log=log, death_signal=signal.SIGKILL, env=env)
        self.callback(worker.kill_all)
        until(lambda: " ready." in log.read_text() or worker.poll() is not None, 240, f"a worker of {release.name}")
        assert worker.poll() is None, log.read_text()[-3000:]
        return worker

    def start_client(self, release):
        """Return the application's `Client`, in a process that runs the code of `release`."""
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        env = release.environment(**self.environment)
        return RemoteClient(self.enter_context(subprocess.Popen([sys.executable, self.script], env=env, **pipes)))

    def list_effects(self, prefix=""):
        """Return the effects whose names start with `prefix`, oldest first."""
        query = "SELECT job_id FROM effects WHERE starts_with(job_id, %s) ORDER BY id"
        return [name for (name,) in run_sql(self.database, query, prefix)]

    def wait_for_start(self, job_id):
        """Return the source tree of the worker that starts a job."""
        return until(lambda: self.gates.list_starts(job_id), 120, f"{job_id} starts")[0]

    def wait_for_effects(self, *names):
        until(lambda: set(names) <= set(self.list_effects()), 120, f"the effects of {names}")


class Shop(Site):
    """The site of `leased_shop`. `client` runs the current code."""

    def __init__(self, database, broker, folder):
        super().__init__(APPS / "leased_shop.py", database, broker, folder)
        harness = self.enter_context(closing(leased_shop.build(database, broker, folder)))
        self.callback(harness.app.close)
        self.client = leased_shop.Client(harness)

    def start_client(self, release):
        return self.client if release.tree == ROOT else super().start_client(release)

    def assert_waits(self, job_id, name):
        """Assert that a job comes to wait for `name`, or a name that starts with it, without having started."""

        def is_waiting():
            return (self.client.status(job_id).get("waiting_for") or "").startswith(name)

        until(lambda: is_waiting() or self.gates.list_starts(job_id), 120, f"{job_id} waits for {name}")
        assert self.gates.list_starts(job_id) == []


class RemoteClient:
    """Forwards the calls of an application's `Client` to another process."""

    def __init__(self, process):
        self._process = process

    def __getattr__(self, method):
        def call(*arguments):
            print(json.dumps([method, *arguments]), file=self._process.stdin, flush=True)
            answer = self._process.stdout.readline()
            assert answer, f"{method}{arguments} failed: see the captured stderr"
            return json.loads(answer)

        return call
