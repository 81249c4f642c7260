"""A recorded run, the keys by which it is found, and the filter that looks for them."""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import cached_property
from itertools import islice
from typing import Any, NamedTuple

from harness.arguments.redaction import list_scalars
from harness.features.history.search import (
    ID_NAMES,
    PLACEHOLDER,
    TASK_NAMES,
    Search,
    Term,
    has_name,
    hash_argument,
    hash_key,
    list_values,
)
from harness.schema.tables import ALL_TENANTS, PageCursor, Tenants

#: This many characters at the start of an ID have a key of their own. Stored batches depend on it.
INDEXED_PREFIX = 8
#: The values inside a run's lists and dictionaries that get keys. With two each, a run still fits in an index entry.
MAX_NESTED = 150
#: A short number, `name=value`, several terms or a quoted value.
_VALUES = re.compile(rf"\d{{0,{INDEXED_PREFIX - 1}}}|.*[=\s'\"].*")
_UUID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){4}[0-9a-f]{8}", re.IGNORECASE)


class StoredRun(NamedTuple):
    """A finished run. Its fields are stored by position, so add new ones at the end, with a default.

    Attributes:
        wait: Seconds from being due to starting, if known.
        duration: Seconds, or None if the task was never called.
        arguments: The masked arguments by name, or None if they could not be read or may not be recorded.
        is_abridged: Whether any value was left out.
        headers: The masked headers, if data levels may depend on them.
        error_type: The class of the exception that ended the attempt. `error` is its masked message, if it may be kept.
        links, steps: Its place in a workflow, as in `harness.brokers.workflows.Workflow`.
    """

    job_id: str
    task: str
    attempt: int
    queue: str
    worker: str
    outcome: str
    finished_at: datetime
    wait: float | None = None
    duration: float | None = None
    tenant: str | None = None
    parent_id: str | None = None
    root_id: str | None = None
    arguments: dict[str, Any] | None = None
    is_abridged: bool = False
    result: Any = None
    headers: dict[str, Any] | None = None
    error_type: str | None = None
    error: str | None = None
    links: Sequence[str] = ()
    steps: Sequence[Sequence[str]] = ()


def is_placeholder(value: Any) -> bool:
    """Return whether a recorded value is only the name of a type, such as `<str>`."""
    return isinstance(value, str) and PLACEHOLDER.fullmatch(value) is not None


def has_placeholder(value: Any) -> bool:
    """Return whether any part of a recorded value is only the name of a type."""
    return any(map(is_placeholder, list_scalars(value)))


def build_keys(run: StoredRun) -> set[int]:
    """Return the hashes of everything by which a run can be found."""
    keys = {
        hash_id(run.job_id),
        hash_key("task", run.task),
        hash_key("queue", run.queue),
        hash_key("worker", run.worker),
        hash_key("outcome", run.outcome),
    }
    if len(run.job_id) > INDEXED_PREFIX:
        keys.add(_hash_prefix(run.job_id))
    if run.outcome != "completed":  # most batches hold a busy task's success and another task's retry
        keys.add(hash_key(run.outcome, run.task))
    if "." in run.task:
        keys.add(_hash_short_name(run.task))
    if run.root_id is not None:
        keys.add(hash_id(run.root_id))
    keys.update(map(hash_id, run.links))
    if run.tenant is not None:
        keys.add(hash_key("tenant", run.tenant))
    for path, text in islice(list_values(run.arguments), len(run.arguments or ()) + MAX_NESTED):
        keys.add(hash_argument(None, text))
        keys.add(hash_argument(path.rpartition(".")[2], text))
    return keys


@dataclass(frozen=True)
class RunFilter:
    """A selection of runs. Every given field must match.

    Attributes:
        id_pattern: Widens `job_id` to the IDs that add a suffix to it and match this.
        root_id: Selects this task and everything that descends from it.
        since: The earliest finish. `until` is exclusive.
        short_task: The last parts of a task's name.
        words: What `Search` reads: whole job IDs, task names, values of arguments and `name=value`.
        id_prefix: Widens `words` to the IDs that start with this.
        tenants: The caller's scope.
        job_ids: Narrows the batches that were found by other means to these IDs.
        related: Selects the runs that have any of these as their ID, their root or one of their links.
        batches: The only batches to read, newest first, if a search that included this one has already found them.
    """

    job_id: str | None = None
    id_pattern: re.Pattern[str] | None = None
    root_id: str | None = None
    task: str | None = None
    queue: str | None = None
    worker: str | None = None
    outcome: str | None = None
    tenant: str | None = None
    since: datetime | None = None
    until: datetime | None = None
    arguments: tuple[Term, ...] = ()
    words: str | None = None
    id_prefix: str | None = None
    tenants: Tenants = ALL_TENANTS
    job_ids: frozenset[str] | None = None
    short_task: str | None = None
    related: frozenset[str] | None = None
    batches: tuple[PageCursor, ...] | None = None

    @cached_property
    def search(self) -> Search | None:
        """The parsed `words`."""
        return None if self.words is None else Search.parse(self.words)

    def list_keys(self) -> list[set[int]]:
        """Return sets of keys. A batch can hold a match only if it has a key of each set."""
        wanted = [{hash_id(each)} for each in (self.job_id, self.root_id) if each is not None]
        if self.related is not None:
            wanted.append(set(map(hash_id, self.related)))
        for name in ("task", "queue", "worker", "outcome", "tenant"):
            if (value := getattr(self, name)) is not None:
                wanted.append({hash_key(name, value)})
        if self.task is not None and self.outcome is not None and self.outcome != "completed":
            wanted.append({hash_key(self.outcome, self.task)})
        if self.short_task is not None:
            wanted.append({_hash_short_name(self.short_task)})
        if self.search and (self.id_prefix is None or len(self.id_prefix) >= INDEXED_PREFIX):
            whole = set().union(*map(_list_term_keys, self.search.whole))
            if self.id_prefix is not None:
                whole.add(_hash_prefix(self.id_prefix))
            wanted += [whole | _list_term_keys(part) for part in self.search.parts] or [whole]
        if self.tenants.names is not None and not self.tenants.unowned:
            wanted.append({hash_key("tenant", name) for name in self.tenants.names})
        return wanted + [term.keys for term in self.arguments]

    def select(self, runs: list[StoredRun]) -> list[int]:
        """Return the positions of the matching runs."""
        return [index for index, run in enumerate(runs) if self._matches(run)]

    def _matches(self, run: StoredRun) -> bool:
        if self.job_id not in (None, run.job_id) and not (self.id_pattern and self.id_pattern.match(run.job_id)):
            return False
        for name in ("task", "queue", "worker", "outcome", "tenant"):
            if getattr(self, name) not in (None, getattr(run, name)):
                return False
        if self.short_task is not None and not has_name(run.task, self.short_task):
            return False
        if self.job_ids is not None and run.job_id not in self.job_ids:
            return False
        if self.related is not None and self.related.isdisjoint((run.job_id, run.root_id, *run.links)):
            return False
        if self.root_id is not None and self.root_id not in (run.root_id, run.job_id):
            return False
        if (self.since and run.finished_at < self.since) or (self.until and run.finished_at >= self.until):
            return False
        has_prefix = self.id_prefix is not None and run.job_id.startswith(self.id_prefix)
        if self.search and not (has_prefix or self.search.matches(run.arguments, run.job_id, run.task)):
            return False
        return self._is_in_scope(run.tenant) and all(term.matches(run.arguments) for term in self.arguments)

    def _is_in_scope(self, tenant: str | None) -> bool:
        if tenant is None:
            return self.tenants.unowned
        return self.tenants.names is None or tenant in self.tenants.names


def may_be_prefix(words: str) -> bool:
    """Return whether searched words may be the start of an ID."""
    return not (looks_like_values(words) or _UUID.fullmatch(words))


def looks_like_values(words: str) -> bool:
    """Return whether searched words are more likely to be arguments than an ID."""
    return _VALUES.fullmatch(words) is not None


def get_indexed_part(id_prefix: str) -> str:
    """Return the part of a prefix that the index can find, which is empty for a short one."""
    return id_prefix[:INDEXED_PREFIX] if len(id_prefix) >= INDEXED_PREFIX else ""


def _list_term_keys(term: Term) -> set[int]:
    keys = term.keys
    if term.name in ID_NAMES:
        keys.update(map(hash_id, term.texts))
    if term.name in TASK_NAMES:
        keys.update(key for text in term.texts for key in (hash_key("task", text), _hash_short_name(text)))
    return keys


def _hash_short_name(task: str) -> int:
    return hash_key("short task", task.rpartition(".")[2])


def hash_id(job_id: str) -> int:
    """Hash an ID without the suffix of an edited copy, so that erasure finds those as well."""
    return hash_key("id", job_id[:200].partition("~")[0].partition("#")[0])


def _hash_prefix(job_id: str) -> int:
    return hash_key("prefix", job_id[:INDEXED_PREFIX])
