"""Find what a spawned process lacks of its worker's harness, and keep it from running jobs without that."""

import logging
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Self

from harness.core.errors import ConfigError
from harness.failures.failure import Failure, Kind
from harness.observe.reports import get_sentry_client
from harness.runtime import Runtime
from harness.transaction.adapters import Adapters
from harness.worker.app_copies import outline
from harness.worker.reporting.counters import EventCounter
from harness.worker.spawning.snapshot import Values

log = logging.getLogger("harness")

#: The settings that decide where a job's transaction writes, and what it includes.
_TRANSACTION = ("database", "sessions", "on_begin", "once_databases", "send_on_commit")
_DATABASE = "database connection"
_ENGINE = "engine of sessions="
_FIX = (
    "Create the app and its Harness when a module is imported, as in `app = create_app()`, and name that module in the "
    "worker's -A option. Code that runs on worker_init or celeryd_init must run on worker_process_init too."
)


@dataclass(frozen=True)
class Expectations:
    """The facts about a worker's harness, by the name under which a difference is reported."""

    database_url: str
    transaction: dict[str, Any]
    others: Counter[str]
    subscribers: Values

    @classmethod
    def read(cls, harness: Runtime) -> Self:
        subscribers = Values.pack(_name_subscribers(harness))
        return cls(harness.database_url, _describe_transaction(harness), _count_others(harness), subscribers)

    def list_differences(self, harness: Runtime) -> list[str]:
        """Name what a job's transaction would lack in this process."""
        found = _describe_transaction(harness)
        return [name for name, value in self.transaction.items() if found.get(name) != value]

    def enforce(self, harness: Runtime) -> None:
        """Set the harness's `refusal` if it still differs. Plain tasks and waiting jobs use the worker's database."""
        harness.forget_settings()
        if not (differences := self.list_differences(harness)):
            return
        if "sessions=" in differences:  # which implies its engine
            differences = [name for name in differences if name != _ENGINE]
        problem = f"This spawned pool process runs no job, because it lacks the worker's {' and '.join(differences)}."
        harness.refusal = Failure(Kind.not_ready, ConfigError.__name__, f"{problem} {_FIX}")
        if _DATABASE in differences:
            harness.overrides["database_url"] = self.database_url
            harness.forget_settings()
            harness.adapters = Adapters(self.database_url)

    def restore_others(self, harness: Runtime) -> None:
        """Add the subscribers that could be pickled, and warn of whatever else is lost."""
        self.subscribers.fill(subscribers := _name_subscribers(harness))
        for subscriber in subscribers.values():
            harness.events.subscribe(subscriber)
        if lost := self.others - _count_others(harness):
            log.warning("This spawned process lacks the worker's %s. %s", " and ".join(lost), _FIX)


def _describe_transaction(harness: Runtime) -> dict[str, Any]:
    facts: dict[str, Any] = {}
    with suppress(Exception):  # the application's half-finished setup can raise anything, and what is missing differs
        values = {name: getattr(harness.settings, name) for name in _TRANSACTION}
        defaults = type(harness.settings).model_construct()
        facts |= {f"{name}=": outline(value) for name, value in values.items() if value != getattr(defaults, name)}
        for name, source in harness.sources.items():
            if retention := harness.fence_retention(source.job.name, None):
                facts[f"source {name!r}"] = retention
        url = harness.database.url
        facts[_DATABASE] = (url.host, url.port, url.database, *map(url.query.get, ("host", "port")))
        if (sessions := harness.adapters.sessions) is not None and not sessions.is_function:
            facts[_ENGINE] = sessions.resolve().bind.dialect.is_async
    return facts


def _count_others(harness: Runtime) -> Counter[str]:
    settings = harness.settings
    engine = harness.database.engine
    hooks: list[Any] = [engine.dialect.dispatch.do_connect, engine.pool.dispatch.connect]
    counts = Counter(f"{name}=" for name in sorted(settings.model_fields_set.difference(_TRANSACTION)))
    counts.update(f"setting {name}" for name in [*harness.app.conf.changes])
    counts.update([*_name_subscribers(harness)])
    counts["connection hooks"] = sum(len(each.listeners) for each in hooks)
    counts["Sentry client"] = int(settings.sentry and get_sentry_client() is not None)
    return counts


def _name_subscribers(harness: Runtime) -> dict[str, Any]:
    named = {}
    seen = Counter[str]()
    for subscriber in harness.events._subscribers:
        if not isinstance(subscriber, EventCounter):  # its bootstep passes it on
            name = f"subscriber {getattr(subscriber, '__qualname__', type(subscriber).__qualname__)}"
            seen[name] += 1
            named[name if seen[name] == 1 else f"{name} ({seen[name]})"] = subscriber
    return named
