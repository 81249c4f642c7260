"""A recorded run, the keys by which it is found, and the filter that looks for them."""

import json
import re
import zlib
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from typing import Any, NamedTuple

from harness.core.redaction import MASK, list_scalars
from harness.schema.tables import ALL_TENANTS, Tenants

#: Values up to this length, such as 1 or 50, occur under many names, so they also get a key with their name.
SHORT_VALUE = 3
#: This many characters at the start of an ID have a key of their own. Stored batches depend on it.
INDEXED_PREFIX = 8
#: A short number, `name=value` and a whole UUID are not searched for as the start of an ID.
_NO_PREFIX = re.compile(rf"\d{{0,{INDEXED_PREFIX - 1}}}|.*=.*|[0-9a-f]{{8}}(-[0-9a-f]{{4}}){{4}}[0-9a-f]{{8}}")
_PLACEHOLDER = re.compile(
    r"<(?:str|int|float|bool|NoneType|list|dict|bytes|uuid|datetime|date|time|decimal|object|omitted)>"
)


class StoredRun(NamedTuple):
    """A finished run. Its fields are stored by position, so add new ones at the end, with a default.

    Attributes:
        wait: Seconds from being due to starting, if known.
        duration: Seconds, or None if the task was never called.
        arguments: The masked arguments by name, or None if they could not be read or may not be recorded.
        is_abridged: Whether any value was left out.
        headers: The masked headers, if data levels may depend on them.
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


def is_placeholder(value: Any) -> bool:
    """Return whether a recorded value is only the name of a type, such as `<str>`."""
    return isinstance(value, str) and _PLACEHOLDER.fullmatch(value) is not None


def has_placeholder(value: Any) -> bool:
    """Return whether any part of a recorded value is only the name of a type."""
    return any(map(is_placeholder, list_scalars(value)))


def build_keys(run: StoredRun) -> set[int]:
    """Return the hashes of everything by which a run can be found."""
    keys = {hash_id(run.job_id), _hash("task", run.task), _hash("queue", run.queue), _hash("worker", run.worker)}
    keys.add(_hash("outcome", run.outcome))
    if len(run.job_id) > INDEXED_PREFIX:
        keys.add(_hash_prefix(run.job_id))
    if run.outcome != "completed":  # most batches hold a busy task's success and another task's retry
        keys.add(_hash(run.outcome, run.task))
    if run.root_id is not None:
        keys.add(hash_id(run.root_id))
    if run.tenant is not None:
        keys.add(_hash("tenant", run.tenant))
    for name, value in (run.arguments or {}).items():
        if is_placeholder(value):
            continue
        text = _spell(value)
        keys.add(_hash_argument(None, text))
        keys.add(_hash_argument(name, text))
    return keys


@dataclass(frozen=True, slots=True)
class Term:
    """A searched argument: any of the `spellings` of its value, under `name` if that is given."""

    name: str | None
    spellings: frozenset[str]

    @classmethod
    def parse(cls, name: str | None, text: str) -> "Term":
        """Read a value as plain text and as JSON. A number also finds a string with its digits."""
        spellings = {text}
        with suppress(ValueError, RecursionError):
            spellings.add(_spell(json.loads(text)))
        return cls(name, frozenset(each for each in spellings if each != MASK and not is_placeholder(each)))

    @property
    def keys(self) -> set[int]:
        return {_hash_argument(self.name, text) for text in self.spellings}

    def matches(self, run: StoredRun) -> bool:
        arguments = (run.arguments or {}).items()
        return any(self.name in (None, name) and _spell(value) in self.spellings for name, value in arguments)


@dataclass(frozen=True)
class RunFilter:
    """A selection of runs. Every given field must match.

    Attributes:
        id_pattern: Widens `job_id` to the IDs that add a suffix to it and match this.
        root_id: Selects this task and everything that descends from it.
        since: The earliest finish. `until` is exclusive.
        words: A whole job ID, an argument's value, or `name=value`.
        id_prefix: Widens `words` to the IDs that start with this.
        tenants: The caller's scope.
        job_ids: Narrows the batches that were found by other means to these IDs.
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

    def list_keys(self) -> list[set[int]]:
        """Return sets of keys. A batch can hold a match only if it has a key of each set."""
        wanted = [{hash_id(each)} for each in (self.job_id, self.root_id) if each is not None]
        for name in ("task", "queue", "worker", "outcome", "tenant"):
            if (value := getattr(self, name)) is not None:
                wanted.append({_hash(name, value)})
        if self.task is not None and self.outcome is not None and self.outcome != "completed":
            wanted.append({_hash(self.outcome, self.task)})
        if self.words is not None:
            keys = {hash_id(self.words)}.union(*(term.keys for term in self._parse_words()))
            if self.id_prefix is None:
                wanted.append(keys)
            elif len(self.id_prefix) >= INDEXED_PREFIX:
                wanted.append(keys | {_hash_prefix(self.id_prefix)})
        if self.tenants.names is not None and not self.tenants.unowned:
            wanted.append({_hash("tenant", name) for name in self.tenants.names})
        return wanted + [term.keys for term in self.arguments]

    def select(self, runs: list[StoredRun]) -> list[int]:
        """Return the positions of the matching runs."""
        terms = self._parse_words()
        return [index for index, run in enumerate(runs) if self._matches(run, terms)]

    def _matches(self, run: StoredRun, word_terms: list[Term]) -> bool:
        if self.job_id not in (None, run.job_id) and not (self.id_pattern and self.id_pattern.match(run.job_id)):
            return False
        for name in ("task", "queue", "worker", "outcome", "tenant"):
            if getattr(self, name) not in (None, getattr(run, name)):
                return False
        if self.job_ids is not None and run.job_id not in self.job_ids:
            return False
        if self.root_id is not None and self.root_id not in (run.root_id, run.job_id):
            return False
        if (self.since and run.finished_at < self.since) or (self.until and run.finished_at >= self.until):
            return False
        has_prefix = self.id_prefix is not None and run.job_id.startswith(self.id_prefix)
        if self.words not in (None, run.job_id) and not (has_prefix or any(term.matches(run) for term in word_terms)):
            return False
        return self._is_in_scope(run.tenant) and all(term.matches(run) for term in self.arguments)

    def _is_in_scope(self, tenant: str | None) -> bool:
        if tenant is None:
            return self.tenants.unowned
        return self.tenants.names is None or tenant in self.tenants.names

    def _parse_words(self) -> list[Term]:
        if self.words is None:
            return []
        terms = [Term.parse(None, self.words)]  # a value can contain "=" too
        name, equals, value = (part.strip() for part in self.words.partition("="))
        if equals and name:
            terms.append(Term.parse(name, value))
        return terms


def may_be_prefix(words: str) -> bool:
    """Return whether searched words may be the start of an ID."""
    return _NO_PREFIX.fullmatch(words) is None


def get_indexed_part(id_prefix: str) -> str:
    """Return the part of a prefix that the index can find, which is empty for a short one."""
    return id_prefix[:INDEXED_PREFIX] if len(id_prefix) >= INDEXED_PREFIX else ""


def _spell(value: Any) -> str:
    return str(value) if type(value) is int or isinstance(value, str) else json.dumps(value, sort_keys=True)


def _hash_argument(name: str | None, text: str) -> int:
    return _hash(f"={name}" if name is not None and len(text) <= SHORT_VALUE else "=", text)


def hash_id(job_id: str) -> int:
    """Hash an ID without the suffix of an edited copy, so that erasure finds those as well."""
    return _hash("id", job_id[:200].partition("~")[0].partition("#")[0])


def _hash_prefix(job_id: str) -> int:
    return _hash("prefix", job_id[:INDEXED_PREFIX])


def _hash(kind: str, text: str) -> int:
    """Return a signed 32-bit hash. Stored batches depend on it."""
    return zlib.crc32(f"{kind}:{text}".encode(errors="replace")) - 2**31
