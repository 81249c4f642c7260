"""Start, kill and observe a real worker from a test."""

import itertools
import json
import os
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property, partial
from pathlib import Path
from subprocess import TimeoutExpired
from typing import Any, Literal, Self

from celery import signals
from celery.app.utils import find_app
from sqlalchemy import Engine, create_engine
from sqlalchemy.orm import Session
from sqlalchemy.pool import NullPool

from harness.core.callables import reject_async, requiring_value
from harness.core.conf import override_setting
from harness.core.job_ids import JobId, normalize_id
from harness.core.lists import reject_string
from harness.db.urls import with_driver
from harness.dev.process import ProcessTree, ServiceError, format_log_tail
from harness.failures.failure import Reason
from harness.failures.policy import Retry
from harness.store.dead_letters import DeadLetter
from harness.store.django_tests import is_test_database, is_testing
from harness.store.inbox import InboxRow
from harness.testing import failpoints
from harness.testing.assertions import Assertions, Error, JobRows, job_rows
from harness.testing.failpoints import FailPoint, Fault
from harness.testing.patching import wrap
from harness.testing.rehearsal.report import Rehearsal
from harness.testing.sent import Sent
from harness.worker.spawning.inheritance import BEFORE_IMPORT
lazy from harness.delivery import retry_decision
lazy from harness.testing.rehearsal.handlers import Handlers
lazy from harness.testing.rehearsal.messages import Messages
lazy from harness.testing.rehearsal.rehearse import Rehearser, Script, reject_test_transaction
lazy from harness.testing.rehearsal.stage import open_stage

Until = Literal["ended", "done", "dead", "deferred"]
_numbers = itertools.count(1)
#: The environment variable that passes the test's configuration to `main`, as JSON.
_CONFIG_VARIABLE = "HARNESS_TEST_WORKER"
#: The environment variable that names the folder of a worker's rehearsals, once it has been restarted for them.
_REHEARSAL_VARIABLE = "HARNESS_TEST_REHEARSAL"
_LONGEST_WAIT = 0.2
#: The worker loads the tests' configuration, which often makes tasks eager. A real worker never is.
_SETTINGS = {"harness_relay_poll": 0.1, "harness_watch": "off", "task_always_eager": False}
_LAUNCH = "from harness.testing.worker import main; main()"


class WorkerFailed(AssertionError):
    """The worker failed to start, exited unexpectedly or missed a deadline. The message includes the end of its log."""


class Worker:
    """A `celery worker` subprocess with fail points. It never outlives the test process.

        with Worker("shop:app", folder, broker_url=…, database_url=…, service="shop") as worker:
            credit_points.apply_async(…, task_id="order-1")
            worker.wait("order-1")

    Args:
        app: The value for `celery -A`.
        folder: A new directory for the log and fail points.
        broker_url: The broker to consume from.
        database_url: The database with the harness's tables.
        service: The app's `harness_service`.
        schema: The app's `harness_schema`.
        concurrency: The number of pool processes.
        longest_wait: The maximum retry delay in seconds. None keeps the policy's delays.
        settings: Celery settings, as JSON values. `harness_watch` and `task_always_eager` are off unless set here.
        options: Extra command-line arguments.
        environment: Extra environment variables.
        start_timeout: The maximum time for each start, in seconds.
    """

    def __init__(
        self,
        app: str,
        folder: Path,
        *,
        broker_url: str,
        database_url: str,
        service: str,
        schema: str = "core",
        concurrency: int = 1,
        longest_wait: float | None = _LONGEST_WAIT,
        settings: Mapping[str, Any] | None = None,
        options: Sequence[str] = (),
        environment: Mapping[str, str] | None = None,
        start_timeout: float = 60.0,
    ) -> None:
        reject_string(options, "options")
        self.app = app
        self.folder = folder
        self.service = service
        self.schema = schema
        self.log = folder / "log"
        self.ready = folder / "ready"
        self.points = folder / "points"
        self.process: ProcessTree | None = None
        self.database_url = database_url
        #: The results of the rehearsals that have passed.
        self.rehearsals: list[Rehearsal] = []
        self._start_timeout = start_timeout
        self._options = ["-c", str(concurrency), "-l", "INFO", "--without-gossip", "--without-mingle", *options]
        self._environment = os.environ | {
            "CELERY_BROKER_URL": broker_url,
            "HARNESS_DATABASE_URL": database_url,
            _CONFIG_VARIABLE: json.dumps(
                {
                    "ready": str(self.ready),
                    "path": [entry or os.getcwd() for entry in sys.path],
                    "settings": _SETTINGS | dict(settings or {}),
                    "longest_wait": longest_wait,
                    "django_databases": _django_database_names(),
                }
            ),
            failpoints.VARIABLE: str(self.points),
            **(environment or {}),
        }

    def start(self, seconds: float | None = None) -> Self:
        """Start or restart the worker and wait until it consumes.

        Args:
            seconds: The maximum time to wait. By default, `start_timeout`.

        Returns:
            This worker.

        Raises:
            WorkerFailed: The worker exited or was not ready in time.
        """
        self.points.mkdir(mode=0o700, parents=True, exist_ok=True)
        self.ready.unlink(missing_ok=True)
        name = f"test{os.getpid()}-{next(_numbers)}@localhost"
        command = [sys.executable, "-c", _LAUNCH, "-A", self.app, "worker", "-n", name]
        self.process = ProcessTree([*command, *self._options], folder=Path.cwd(), log=self.log, env=self._environment)
        try:
            self.until(self.ready.exists, self._start_timeout if seconds is None else seconds, "the worker is ready")
        except BaseException:
            self.kill()
            raise
        return self

    @property
    def pid(self) -> int:
        """The PID of the main process, which is also the process group ID."""
        if self.process is None:
            raise WorkerFailed("the worker was never started")
        return self.process.pid

    @property
    def alive(self) -> bool:
        """Whether the main process is running."""
        return self.process is not None and self.process.poll() is None

    def stop(self, seconds: float = 15.0) -> None:
        """Request a warm shutdown.

        Args:
            seconds: The time to wait before killing any remaining processes.
        """
        if self.process is not None:
            self.process.end(seconds)

    def kill(self) -> None:
        """Send SIGKILL to all of the worker's processes, simulating a machine failure."""
        if self.process is not None:
            self.process.kill_all()

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, *_: object) -> None:
        self.stop()

    def text(self) -> str:
        """Return the log so far."""
        return self.log.read_text(errors="replace") if self.log.exists() else ""

    def fail(self, point: str, fault: Fault | str, *, job_id: JobId | None = None, times: int = 1) -> FailPoint:
        """Inject a fault when a job next reaches a fail point.

        Args:
            point: The name of the fail point, such as "before_commit".
            fault: The fault to inject, such as "kill_process".
            job_id: The job that triggers the fault. By default, any job does.
            times: The number of times to inject it.

        Returns:
            The armed point.

        Raises:
            ValueError: The point does not exist, or does not support this fault or a job ID.
        """
        return failpoints.arm(self.points, point, fault, normalize_id(job_id), times)

    def until(self, condition: Callable[[], Any], seconds: float = 30.0, what: str = "the condition holds") -> Any:
        """Poll a condition until it is true.

        Args:
            condition: The function to poll.
            seconds: The maximum time to wait.
            what: Describes the condition in error messages.

        Returns:
            The condition's value.

        Raises:
            WorkerFailed: The timeout elapsed, or the worker exited although no fail point had fired.
        """
        __tracebackhide__ = True
        reject_async(condition, "The condition", "")
        condition = requiring_value(condition, "The condition")
        if self.process is None:
            raise WorkerFailed("the worker was never started")
        try:
            return self.process.wait_until(condition, seconds, what, may_end=lambda: any(self.points.glob("*.fired")))
        except ServiceError as error:
            raise WorkerFailed(str(error)) from None

    @cached_property
    def _engine(self) -> Engine:
        return create_engine(with_driver(self.database_url), poolclass=NullPool)

    def wait(self, job_id: JobId, until: Until = "ended", seconds: float = 30.0) -> JobRows:
        """Wait until a job reaches a state.

        Args:
            job_id: The job's ID. If several jobs share it, all must end, or one must be deferred.
            until: "done", "dead", "ended" (either of them) or "deferred".
            seconds: The maximum time to wait.

        Returns:
            The job's stored state.

        Raises:
            WorkerFailed: The timeout elapsed, or the job ended in another state.
        """
        __tracebackhide__ = True
        seen: list[JobRows] = []

        def holds() -> bool:
            seen[:] = self._rows(job_id)
            ended = bool(seen) and all(one.ended for one in seen)
            states = {one.state for one in seen}
            if until == "deferred":
                return any(one.deferred for one in seen)
            if ended and until != "ended" and states != {until}:
                raise WorkerFailed(f"job {job_id!r} is not {until}.\n{_format_rows(seen)}{format_log_tail(self.log)}")
            return ended

        try:
            self.until(holds, seconds, f"job {job_id!r} is {until}")
        except WorkerFailed as failed:
            raise WorkerFailed(f"{_format_rows(seen)}\n{failed}") from None
        return next((one for one in seen if one.deferred), seen[0]) if until == "deferred" else seen[0]

    def wait_dead(self, job_id: JobId, *, reason: Reason | str | None = None, error: Error | None = None) -> DeadLetter:
        """Wait up to 30 seconds for a job to become a dead letter.

        Args:
            job_id: The job's ID.
            reason: The expected reason.
            error: The last error's exact type, or part of its text.

        Returns:
            The dead letter.

        Raises:
            AssertionError: No matching dead letter appeared in time.
        """
        __tracebackhide__ = True
        self.wait(job_id, "dead")
        return _Committed(self._rows(job_id)).assert_dead(job_id=job_id, reason=reason, error=error)

    def wait_deferred(self, job_id: JobId, *, error: Error | None = None) -> InboxRow:
        """Wait up to 30 seconds for a job to be deferred.

        Args:
            job_id: The job's ID.
            error: The last error's exact type, or part of its text.

        Returns:
            The job's inbox row.

        Raises:
            AssertionError: The job was not deferred in time, or its error does not match.
        """
        __tracebackhide__ = True
        found = self.wait(job_id, "deferred")
        return _Committed([found]).assert_deferred(job_id=job_id, error=error)

    def rehearse(
        self,
        prepare: Callable[[], Any],
        observe: Callable[..., Any],
        *,
        accept: Iterable[Any] = (),
        only: str | Iterable[str] = (),
        overlap: bool | None = None,
        max_faults: int = 100,
        seconds: float = 30.0,
    ) -> Rehearsal:
        """Run a job or tracked task once for each fault, and check that it always leaves the same result.

        The jobs and tracked tasks that it sends get faults too. The first call starts or restarts the worker. A dead
        letter is replayed once, unless its outcome is unknown.

        Args:
            prepare: Commits fresh data, and returns the signature to send. It may be an `async def`.
            observe: Takes that signature's arguments, reads in a new transaction and returns a value to compare. It
                may be an `async def`.
            accept: Other values that are right.
            only: The name of the one fault to try, or several names, as the report gives them.
            overlap: Whether to also run the signature under a second ID, beside the first job. By default, a task gets
                that fault if it is in `beat_schedule`, or its signature has no arguments.
            max_faults: The maximum number of faults to try.
            seconds: The maximum time for one run to end, with its retries and the jobs that it sends.

        Returns:
            A record of each fault.

        Raises:
            RehearsalFailed: A fault changed the value, or left the job stuck.
            RehearsalError: The test could not show that, for example because a fault did not fire.
            WorkerFailed: The worker did not start, or has exited.
        """
        __tracebackhide__ = True
        script = Script.build(prepare, observe, accept, only, max_faults, overlap)
        reject_test_transaction()
        folder = self._start_rehearsing()
        check = partial(self.until, lambda: self.alive, 0.0, "the rehearsal is over")
        with open_stage(folder, self.database_url, self.schema, self.service, seconds, check) as stage:
            rehearsal = Rehearser(stage, script).rehearse()
        self.rehearsals.append(rehearsal)
        print(rehearsal)
        return rehearsal

    def _start_rehearsing(self) -> Path:
        """Restart the worker with the rehearsal's wrappers, which no other test has to put up with."""
        folder = (self.folder / "rehearsal").resolve()
        if _REHEARSAL_VARIABLE not in self._environment or not self.alive:
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._environment[_REHEARSAL_VARIABLE] = str(folder)
            self._restart()
        return folder

    def _restart(self) -> None:
        """Start a new process while the old one shuts down, which takes about half as long."""
        if (old := self.process) is None:
            self.start()
            return
        old.signal_and_wait(0.0)
        try:
            self.start()
        finally:
            with suppress(TimeoutExpired):  # a second SIGTERM could turn its shutdown into a cold one
                old.wait(15.0)
            old.kill_all()

    def _rows(self, job_id: JobId) -> list[JobRows]:
        with Session(self._engine) as session:
            return job_rows(session, self.schema, self.service, job_id=job_id)


class _Committed(Assertions):
    def __init__(self, rows: list[JobRows]) -> None:
        self._rows = rows

    @property
    def sent(self) -> list[Sent]:
        return []

    def rows(self) -> list[JobRows]:
        return self._rows


def _format_rows(rows: list[JobRows]) -> str:
    return "\n".join(str(one) for one in rows) or "The job has no stored rows."


def _django_database_names() -> dict[str, str]:
    """Return the names of Django's test databases, which the worker must use instead of the configured ones."""
    if not is_testing():
        return {}
    from django.db import connections

    names = {}
    for alias in connections:
        source = connections[connections[alias].settings_dict["TEST"]["MIRROR"] or alias]
        name = source.settings_dict["NAME"] if is_test_database(source) else source.creation._get_test_db_name()
        names[alias] = str(name)
    return names


def main() -> Any:
    """Apply the test's configuration and run Celery. This is the subprocess's entry point."""
    config = json.loads(os.environ.pop(_CONFIG_VARIABLE))
    sys.path[:] = list(dict.fromkeys([*config["path"], *sys.path]))
    from celery.bin.celery import main as celery  # discovers plugin commands, so sys.path must be set first

    config["rehearsal"] = os.environ.pop(_REHEARSAL_VARIABLE, None)
    if config["rehearsal"]:
        config["settings"]["harness_bundle"] = 1  # a sent job must take the same steps, however many wait with it
    failpoints.install()
    _prepare_process(config)
    BEFORE_IMPORT.append(partial(_prepare_process, config))

    @signals.worker_ready.connect(weak=False)
    def ready(**_: Any) -> None:
        Path(config["ready"]).touch()

    # Update the loaded app, so that these settings override those in its module.
    conf = find_app(sys.argv[sys.argv.index("-A") + 1]).conf
    for name, value in config["settings"].items():
        override_setting(conf, name, value)
    sys.argv[0] = "celery"
    return celery()


def _prepare_process(config: dict[str, Any]) -> None:
    longest_wait = config["longest_wait"]
    if config["rehearsal"]:
        longest_wait = _LONGEST_WAIT if longest_wait is None else longest_wait
        # In this order, so that Celery's consumer has imported `build_tracer` before that is wrapped.
        Messages(Path(config["rehearsal"])).install()
        Handlers(Path(config["rehearsal"]), longest_wait, is_hurried=longest_wait <= _LONGEST_WAIT).install()
    if longest_wait is not None:
        wrap(retry_decision, "decide", partial(_decide_soon, longest_wait))
    if config["django_databases"]:
        from django.conf import settings

        for alias, name in config["django_databases"].items():
            settings.DATABASES[alias]["NAME"] = name


def _decide_soon(longest: float, decide: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    decision = decide(*args, **kwargs)
    if isinstance(decision, Retry):
        return Retry(min(decision.delay, longest), decision.spends_attempt)
    return decision
