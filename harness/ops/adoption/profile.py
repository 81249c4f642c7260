"""Aggregate what tracked tasks were observed to do, for `harness adopt`."""

import json
import logging
import os
import select
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from typing import Any, Self

from harness.features.tracking.queries import TrackedTasks
from harness.runtime import Runtime
from harness.worker.spawning.inheritance import Descriptor

log = logging.getLogger("harness")

#: Seconds between reads of the pipe, and between writes to PostgreSQL.
READ_INTERVAL = 0.25
SAVE_INTERVAL = 15.0
#: Maximum number of names in each list of a profile.
MAX_NAMES = 20


@dataclass
class Profile:
    """Totals over the observed runs of one task, including those of its earlier code.

    Attributes:
        failures: Runs that raised, including those that Celery retried.
        retries: Runs that Celery retried.
        ignored: Runs that raised `Ignore`.
        expiring: Runs whose message had an expiry time.
        commits: Transactions that wrote. In autocommit mode, each writing statement is one.
        max_commits: The most in one run.
        writes: The verb and table of each committed write, such as `INSERT orders`.
        failures_after_commit: Failed runs that had committed a write.
        swallowed_errors: Runs that succeeded although one of their statements failed.
        logged_errors: Runs that logged an exception at ERROR and then succeeded.
        advisory_locks: Runs that took a session-level advisory lock.
        effects: For each kind of effect outside the transaction, where it occurred.
        pools: The worker pools that have run the task.
    """

    runs: int = 0
    failures: int = 0
    retries: int = 0
    ignored: int = 0
    expiring: int = 0
    seconds: float = 0.0
    max_seconds: float = 0.0
    commits: int = 0
    max_commits: int = 0
    writes: list[str] = field(default_factory=list)
    databases: list[str] = field(default_factory=list)
    failures_after_commit: int = 0
    swallowed_errors: int = 0
    logged_errors: int = 0
    advisory_locks: int = 0
    sends: int = 0
    sent_tasks: list[str] = field(default_factory=list)
    effects: dict[str, list[str]] = field(default_factory=dict)
    pools: list[str] = field(default_factory=list)

    @property
    def uses_django(self) -> bool:
        """Whether any statement went through Django."""
        return any(name.startswith("django:") for name in self.databases)

    @property
    def awaits_sqlalchemy(self) -> bool:
        """Whether it runs a coroutine, and its statements go through SQLAlchemy."""
        return "coroutine" in self.effects and bool(self.databases) and not self.uses_django

    def add(self, values: Mapping[str, Any]) -> Self:
        """Merge the fields of another profile into this one, ignoring those of other releases."""
        own = vars(self)
        for name in values.keys() & own.keys():
            if isinstance(own[name], list):
                own[name] = _unite(own[name], values[name])
            elif isinstance(own[name], dict):
                keys = list(own[name] | values[name])[:MAX_NAMES]
                own[name] = {key: _unite(own[name].get(key, ()), values[name].get(key, ())) for key in keys}
            elif name.startswith("max_"):
                own[name] = max(own[name], values[name])
            else:
                own[name] += values[name]
        # Workers of 0.12 store the writes by transaction, among one-word traits.
        for tags in values.get("transactions", {}).values():
            self.writes = _unite(self.writes, (tag for tag in tags if " " in tag))
        return self

    def merged_with(self, stored: Mapping[str, Any]) -> dict[str, Any]:
        """Return the sum of this profile and a stored one, as JSON."""
        return asdict(Profile().add(stored).add(vars(self)))


class Collector:
    """Carry profiles from the pool to PostgreSQL, through a pipe that its processes inherit.

    A profile is dropped when the pipe is full, so a task never waits.
    """

    def __init__(self, ends: tuple[int, int] | None = None) -> None:
        self._reader, self._sender = ends or os.pipe()
        os.set_blocking(self._reader, False)
        os.set_blocking(self._sender, False)
        self._profiles: defaultdict[str, Profile] = defaultdict(Profile)
        self._read_at = 0.0
        self._save_at = 0.0
        #: Receives the name and the stored profile of each task that this worker has added to.
        self.on_stored: Callable[[str, Profile], None] = lambda task, profile: None

    def __reduce__(self) -> tuple[Any, ...]:
        return Collector, ((Descriptor(self._reader), Descriptor(self._sender)),)

    def send(self, task: str, profile: Profile) -> None:
        """Submit the profile of a run, from any process or thread of the worker."""
        with suppress(OSError):
            for line in _encode(task, {name: value for name, value in vars(profile).items() if value}):
                if len(line) > select.PIPE_BUF:  # longer writes are not atomic
                    return
                os.write(self._sender, line)

    def save(self, harness: Runtime, *, force: bool = False) -> None:
        """Read the submitted profiles, and add them to the stored ones if that is due. Never raises."""
        now = time.monotonic()
        if now < self._read_at and not force:
            return
        self._read_at = now + READ_INTERVAL
        try:
            with suppress(BlockingIOError):
                for line in os.read(self._reader, 1 << 20).splitlines():
                    task, values = json.loads(line)
                    self._profiles[task].add(values)
            if self._profiles and (force or now >= self._save_at):
                self._save_at = now + SAVE_INTERVAL
                self._store(harness)
        except Exception as error:
            log.debug("Could not save task profiles: %r", error)

    def _store(self, harness: Runtime) -> None:
        """Use the same few round trips for any number of tasks, because acknowledgements wait behind them."""
        tracked, service = harness.store.get(TrackedTasks), harness.settings.service
        with harness.shared.acquire(urgent=True) as database, database.begin("task_profiles") as session:
            harness.store.fence.set_lock_timeout(session, 500)
            stored = tracked.lock_profiles(session, service, self._profiles)
            merged = {task: profile.merged_with(stored[task]) for task, profile in self._profiles.items()}
            tracked.write_profiles(session, service, merged)
        for task, values in merged.items():
            self.on_stored(task, Profile().add(values))
        self._profiles.clear()


def _unite(names: Iterable[str], more: Iterable[str]) -> list[str]:
    return sorted({*names, *more})[:MAX_NAMES]


def _encode(task: str, values: dict[str, Any]) -> Iterator[bytes]:
    """Yield a profile as one line, or as several if it is long. The counts come last, so that they imply the rest."""
    parts = [values]
    if len(json.dumps([task, values])) >= select.PIPE_BUF:
        parts = [{name: {key: it[key]}} for name, it in values.items() if isinstance(it, dict) for key in it]
        parts += [{name: it} for name, it in values.items() if isinstance(it, list)]
        parts += [{name: it for name, it in values.items() if not isinstance(it, dict | list)}]
    for part in parts:
        yield json.dumps([task, part]).encode() + b"\n"
