"""Read a search as people type it, and match it against a task's arguments or their index keys."""

import ast
import json
import re
import zlib
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any
from uuid import UUID

from harness.arguments.redaction import MASK
from harness.core.errors import UsageError

#: Values up to this length, such as 1 or 50, occur under many names, so they also get a key with their name.
SHORT_VALUE = 3
PLACEHOLDER = re.compile(
    r"<(?:str|int|float|bool|NoneType|list|dict|bytes|uuid|datetime|date|time|decimal|object|omitted)>"
)
#: A term with one of these names, or with none, also matches a task's own ID or name.
ID_NAMES = (None, "job_id", "task_id")
TASK_NAMES = (None, "task")
_CONSTANTS = {"true": "true", "false": "false", "none": "null", "null": "null"}
_QUOTED = r"""(?:"[^"]*"|'[^']*'|“[^”]*”|‘[^’]*’|`[^`]*`)"""
#: A value in quotes, also as Python prints a UUID or a decimal.
_WRAPPED = re.compile(rf"({_QUOTED})|\w+\(({_QUOTED})\)")
_NAME = rf"(?:{_QUOTED}|[\w.\[\]-]+)"
_TERM = re.compile(rf"(?:({_NAME})\s*(?:==?|:(?=\s))\s*)?({_QUOTED}|\[[^\]]*\]|\{{[^}}]*\}}|[^\s,]+)")
_PAIR = re.compile(r"([^=]+?)\s*=\s*(.*)|([\w.]+):\s*(.+)", re.DOTALL)
_UNSUPPORTED = {
    r"^[\w. =,]+(?:[<>]=?|!=)\s*[\w'\"-]": "It cannot compare values. Enter name=value.",
    r"\s(?:OR|or|NOT|\|\|?)\s": "Every term must match, so it has no OR or NOT. Search for one value at a time.",
    r"\w\*(?:\s|$)|(?:^|[\s=])\*[\w@.]": "It has no wildcards. Enter a whole value, or the start of an ID without *.",
    r"""(?:^|=)\s*(["'])(?!.*\1)""": "A quote is not closed.",
    r"^[\w.]+\s*=$": "The value after = is missing.",
}


class SearchRejected(UsageError):
    """Nothing was found, but the search could not look for what was meant."""


@dataclass(frozen=True, slots=True)
class Term:
    """A searched argument: any of the `spellings` of its value, under `name` if that is given.

    A name is that of an argument, of a key at any depth, or a path such as `order.id`. `texts` are the
    spellings that an ID or a task's name can have, so they leave out those of numbers and constants.
    """

    name: str | None
    spellings: frozenset[str]
    texts: frozenset[str]

    @classmethod
    def parse(cls, name: str | None, text: str) -> Term:
        """Read a value as plain text, as JSON and as Python prints it. A number also finds a string with its digits."""
        bare = _unquote(text.strip())
        texts = {text, bare}
        spellings = {_CONSTANTS.get(bare.lower(), bare)}
        with suppress(ValueError, RecursionError):
            spellings |= _list_spellings(json.loads(text))
        if bare.startswith(("[", "(", "{")) and "\\" not in bare:  # an unknown escape would print a warning
            with suppress(ValueError, TypeError, SyntaxError, RecursionError, MemoryError):
                spellings |= _list_spellings(ast.literal_eval(bare))
        with suppress(ValueError):
            uuid = UUID(bare)
            texts |= {str(uuid), str(uuid).upper(), uuid.hex, uuid.hex.upper()}
        path = name and re.sub(r"\[\d*\]", "", _unquote(name.strip()))
        return cls(path, frozenset(spellings | texts), frozenset(texts))

    @property
    def keys(self) -> set[int]:
        """The index keys, of which a run with this argument has at least one."""
        names = {self.name, self.name and self.name.rpartition(".")[2]}  # 0.5.0 did not split a name
        return {hash_argument(name, text) for name in names for text in self.spellings}

    def matches(self, arguments: Mapping[str, Any] | None) -> bool:
        """Return whether masked arguments, keyed by name, hold this value."""
        values = list_values(arguments)
        return any(text in self.spellings and (self.name is None or has_name(path, self.name)) for path, text in values)

    def matches_task(self, job_id: str, task: str) -> bool:
        """Return whether the term names a task by its ID or its name."""
        if self.name in ID_NAMES and job_id and job_id in self.texts:
            return True
        return self.name in TASK_NAMES and any(has_name(task, each) for each in self.texts)


@dataclass(frozen=True, slots=True)
class Search:
    """Searched words. A task matches if it has any reading of the `whole` text, or else every one of its `parts`.

    Attributes:
        problem: What the words seem to ask for that the search cannot do, or an empty string.
    """

    whole: tuple[Term, ...]
    parts: tuple[Term, ...]
    problem: str

    @classmethod
    def parse(cls, words: str) -> Search:
        """Read any text. A value can contain spaces and `=` itself, so no reading is ruled out."""
        whole = [Term.parse(None, words)]
        if pair := _PAIR.fullmatch(words.strip()):
            whole.append(Term.parse(pair[1] or pair[3], pair[4] or pair[2]))
        found = [(name, text) for name, text in _TERM.findall(words) if name or text not in ("and", "AND", "&", "&&")]
        parts = tuple(Term.parse(name or None, text) for name, text in found)
        problem = next((cause for pattern, cause in _UNSUPPORTED.items() if re.search(pattern, words)), "")
        return cls(tuple(whole), parts, problem and f"The search took {words!r} literally and found nothing. {problem}")

    def matches(self, arguments: Mapping[str, Any] | None, job_id: str = "", task: str = "") -> bool:
        """Return whether the words match a task's masked arguments, its whole ID or its name."""

        def has(term: Term) -> bool:
            return term.matches_task(job_id, task) or term.matches(arguments)

        return any(map(has, self.whole)) or (bool(self.parts) and all(map(has, self.parts)))


def has_name(dotted: str, name: str) -> bool:
    """Return whether `name` is a dotted name or its last parts, as `charge` is of `shop.charge`."""
    return bool(name) and (dotted == name or dotted.endswith(f".{name}"))


def list_values(arguments: Mapping[str, Any] | None) -> Iterator[tuple[str, str]]:
    """Yield the path and text of each whole argument, and then of the values inside them, outermost first."""
    pending = [(name, value, True) for name, value in (arguments or {}).items()]
    for path, wrapped, is_argument in pending:
        value = unwrap(wrapped)
        if isinstance(value, dict):
            pending += [(f"{path}.{key}", item, False) for key, item in value.items()]
        elif isinstance(value, list):
            pending += [(path, item, False) for item in value]
        if is_argument or not isinstance(value, dict | list):
            text = _spell(value)
            if text != MASK and not PLACEHOLDER.fullmatch(text):
                yield path, text


def unwrap(value: Any) -> Any:
    """Replace kombu's envelope of a UUID, date or decimal with the text that a person would search for."""
    match value:
        case {"__type__": "uuid", "__value__": {"hex": str(digits)}} if re.fullmatch("[0-9a-f]{32}", digits):
            return str(UUID(digits))
        case {"__type__": "uuid" | "datetime" | "date" | "time" | "decimal", "__value__": str(text)}:
            return text
    return value


def hash_argument(name: str | None, text: str) -> int:
    """Return the index key of a value, under its name if it is short."""
    return hash_key(f"={name}" if name is not None and len(text) <= SHORT_VALUE else "=", text)


def hash_key(kind: str, text: str) -> int:
    """Return a signed 32-bit hash. Stored batches depend on it."""
    return zlib.crc32(f"{kind}:{text}".encode(errors="replace")) - 2**31


def _unquote(text: str) -> str:
    found = _WRAPPED.fullmatch(text)
    return (found[1] or found[2])[1:-1] if found else text


def _list_spellings(value: Any) -> set[str]:
    if type(value) in (int, float) and abs(value) < 2**53 and value == int(value):
        return {_spell(int(value)), _spell(float(value))}
    return {_spell(value)}


def _spell(value: Any) -> str:
    """Return the text by which a value is indexed. Stored batches depend on it."""
    return str(value) if type(value) is int or isinstance(value, str) else json.dumps(value, sort_keys=True)
