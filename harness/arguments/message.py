"""A raw broker message, its job key, the digest of its arguments, and a view for display."""

import base64
import hashlib
import json
import math
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field, replace
from datetime import date, time
from typing import Any

from harness.arguments import marks
from harness.core.levels import LEAVES
from harness.core.text import MAX_DECIMAL_BITS, clean, format_int, safe_repr, safe_str

#: Maximum decompressed body size, in bytes, that is parsed for display.
LARGEST = 1_000_000
#: The key that marks an attachment reference and holds its SHA-256.
ATTACHED = "harness_attached"
_MAX_ID_LENGTH = 255
_MAX_DEPTH = 32
_NOT_FINITE = {"nan": "NaN", "inf": "Infinity", "-inf": "-Infinity"}
_EXACT_INT = 2**53 - 1  # the largest integer that JavaScript reads exactly
#: A large integer needs a closer look.
_SCALARS = LEAVES - {int}
_INT64_LIMIT = 2**63


class Record:
    """A slotted dataclass to treat as immutable. It is pickled like a frozen one, which is slower to construct."""

    __slots__: tuple[str, ...] = ()

    def __getstate__(self) -> list[Any]:
        return [getattr(self, name) for name in self.__slots__]

    def __setstate__(self, state: list[Any]) -> None:
        for name, value in zip(self.__slots__, state, strict=False):
            setattr(self, name, value)


@dataclass(slots=True)
class Message(Record):
    """A message stored byte for byte, because JSON does not survive a round trip through `jsonb`.

    `queue` is the queue it came from, and the routing key used to publish it again.
    """

    body: bytes
    content_type: str | None
    content_encoding: str | None
    headers: dict[str, Any]
    properties: dict[str, Any]
    queue: str


@dataclass(frozen=True, slots=True)
class MessageChanges:
    """The changes that `retry()` requests for later attempts.

    Only a job with `atomic=False` can change its arguments. `digest` is then that of the arguments in `body`.
    """

    queue: str | None = None
    priority: int | None = None
    headers: dict[str, Any] = field(default_factory=dict, hash=False)
    body: bytes | None = field(default=None, repr=False)
    digest: bytes | None = None

    def apply(self, message: Message) -> Message:
        """Return `message` with these changes."""
        return replace(
            message,
            body=self.body or message.body,
            queue=self.queue or message.queue,
            headers=message.headers | self.headers,
            properties=message.properties | ({} if self.priority is None else {"priority": self.priority}),
        )


def job_key(raw_id: object, body: bytes) -> str:
    """Convert any task ID to a storable job ID. Never raises.

    A printable string of up to 255 characters is unchanged. Any other ID becomes `sha256:` plus its hash. If the ID is
    None or empty, the body is hashed instead.
    """
    if raw_id is None or raw_id == "":
        return _sha256(body)
    if isinstance(raw_id, str):
        text = str.__str__(raw_id)  # a plain string, whatever a subclass overrides
        if len(text) <= _MAX_ID_LENGTH and text.isprintable():
            return text
        return _sha256(text.encode("utf-8", "surrogatepass"))
    return _sha256(raw_id if isinstance(raw_id, bytes) else safe_str(raw_id).encode())


def count_retries(headers: Mapping[str, Any]) -> int:
    """Return the number of a plain task's earlier attempts."""
    retries = headers.get("retries")
    return retries if type(retries) is int and 0 < retries < 2**31 else 0


def _sha256(data: bytes) -> str:
    return "sha256:" + hashlib.sha256(data).hexdigest()


# Argument digests


def digest(args: object, kwargs: object) -> bytes:
    """Return the SHA-256 of the arguments as canonical JSON, with sorted keys and tuples as lists. Never raises.

    The digest distinguishes a duplicate from an ID reused with different arguments. Non-JSON values use their `repr`.
    Stored keys and IDs derive from it, so it must not change. To make two values equal, give `arguments_match` a form.
    """
    if _is_simple(args) and _is_simple(kwargs):
        try:
            text = _encode([args, kwargs])
            if ATTACHED in text:
                text = _encode(json.loads(text, object_hook=_without_location))
            return hashlib.sha256(text.encode()).digest()
        except ValueError, RecursionError:  # NaN, a huge integer, a cycle or deep nesting
            pass
    if marks.has_marks(args, kwargs):
        return digest(*marks.map_call(marks.without_generated, args, kwargs))
    found = hashlib.sha256()
    try:
        for token in _canonical([args, kwargs]):
            found.update(token.encode())
    except Exception:  # an object's method raised; the tokens before it still count
        found.update(b"<unreadable>")
    return found.digest()


#: A faster equivalent of `_canonical` for the values that `_is_simple` accepts.
_encode = json.JSONEncoder(sort_keys=True, separators=(",", ":"), allow_nan=False, default=safe_repr).encode


def _without_location(value: dict[str, Any]) -> dict[str, Any]:
    """Reduce an attachment reference to its hash, so that its location does not affect the digest."""
    return {ATTACHED: value[ATTACHED]} if ATTACHED in value else value


def _is_simple(value: object, levels: int = 20) -> bool:
    """Return whether the container holds only built-in scalars, containers and string keys, at most `levels` deep."""
    inside: Iterable[object]
    if type(value) is dict:
        for key in value:
            if type(key) is not str:
                return False
        inside = value.values()
    elif type(value) is list or type(value) is tuple:
        inside = value
    else:
        return type(value) is int and value.bit_length() < MAX_DECIMAL_BITS
    for inner in inside:
        if type(inner) in _SCALARS or (type(inner) is int and -_INT64_LIMIT < inner < _INT64_LIMIT):
            continue
        if levels == 0 or not _is_simple(inner, levels - 1):
            return False
    return True


def _canonical(value: object) -> Iterator[str]:
    """Yield canonical JSON tokens. Iterative, because a message may nest beyond the recursion limit."""
    todo: list[object] = [value]
    inside: set[int] = set()
    while todo:
        item = todo.pop()
        if isinstance(item, _Token):
            yield item
        elif isinstance(item, _ContainerEnd):
            inside.discard(item.key)
        elif isinstance(item, dict | list | tuple | set | frozenset):
            if id(item) in inside:
                yield '"<cycle>"'
                continue
            inside.add(id(item))
            todo.append(_ContainerEnd(item))
            todo.extend(reversed(list(_pieces(item))))
        else:
            yield _scalar(item)


def _pieces(container: Any) -> Iterator[object]:
    """Yield a container's punctuation and keys as tokens, interleaved with its values."""
    if isinstance(container, dict):
        yield _Token("{")
        container = _without_location(container)
        pairs = sorted(((_key(key), inner) for key, inner in container.items()), key=lambda pair: pair[0])
        for position, (key, inner) in enumerate(pairs):
            yield _Token(f"{',' if position else ''}{json.dumps(key)}:")
            yield inner
        yield _Token("}")
        return
    # Set order differs between processes.
    items = sorted(container, key=_scalar) if isinstance(container, set | frozenset) else container
    yield _Token("[")
    for position, inner in enumerate(items):
        if position:
            yield _Token(",")
        yield inner
    yield _Token("]")


def _key(key: object) -> str:
    return key if isinstance(key, str) else _scalar(key)


def _scalar(value: object) -> str:
    if value is None or isinstance(value, bool):
        return json.dumps(value)
    if isinstance(value, str):
        return json.dumps(str.__str__(value))
    if isinstance(value, int):
        return format_int(value)
    if isinstance(value, float):
        return float.__repr__(value)
    return json.dumps(safe_repr(value))


class _Token(str):
    """A fragment that is already serialized."""

    __slots__ = ()


class _ContainerEnd:
    """Marks the end of a container, for cycle detection."""

    def __init__(self, container: object) -> None:
        self.key = id(container)


# Views for display


def build_view(message: Message) -> Any:
    """Return `{"args": …, "kwargs": …}` for a JSON Celery message, otherwise `{"body": …}`. Never raises.

    No other deserializer is used, because it could be pickle.
    """
    try:
        value: Any = json.loads(decode_body(message))
    except Exception:  # not JSON, too large or too deep: show the raw body
        return jsonable({"body": _body(message.body)})
    return jsonable(_arguments(value) or {"body": value})


def load_call(message: Message) -> dict[str, Any] | None:
    """Return the whole `args` and `kwargs` of a JSON Celery message, or None for any other. Never raises."""
    try:
        return _arguments(json.loads(decode_body(message)))
    except Exception:  # as in `build_view`
        return None


def find_attachments(message: Message) -> list[dict[str, Any]]:
    """Return the attachment references in a JSON message. Never raises."""
    found: list[dict[str, Any]] = []

    def collect(value: dict[str, Any]) -> dict[str, Any]:
        size = value.get("size")
        if isinstance(value.get(ATTACHED), str) and type(size) is int and size >= 0:
            found.append(value)
        return value

    try:
        json.loads(decode_body(message), object_hook=collect)
    except Exception:  # as in `build_view`
        return []
    return found


def _arguments(value: Any) -> dict[str, Any] | None:
    """Extract the arguments from a Celery protocol 1 or 2 body."""
    if isinstance(value, list) and len(value) == 3 and isinstance(value[0], list) and isinstance(value[1], dict):
        return {"args": value[0], "kwargs": value[1]}
    if isinstance(value, Mapping) and "task" in value and ("args" in value or "kwargs" in value):
        return {"args": value.get("args") or [], "kwargs": value.get("kwargs") or {}}
    return None


def decode_body(message: Message) -> str:
    """Return a body of up to `LARGEST` bytes as text. Raises ValueError or `zlib.error`."""
    body = message.body
    if message.headers.get("compression") in ("application/x-gzip", "gzip", "zlib"):
        body = zlib.decompressobj().decompress(body, LARGEST + 1)
    if len(body) > LARGEST:
        raise ValueError("too large")
    encoding = message.content_encoding
    try:
        return body.decode(encoding if isinstance(encoding, str) and encoding != "binary" else "utf-8")
    except LookupError:
        return body.decode("utf-8")


def _body(body: bytes) -> str | bytes:
    try:
        return body[:LARGEST].decode("utf-8")
    except UnicodeDecodeError:
        return body


def jsonable(value: object, limit: int = 100_000) -> Any:
    """Return a lossy, `jsonb`-safe copy of `value` for display. Never raises.

    NaN and integers beyond 2^53 become strings, bytes become `base64:…`, and strings are cleaned. Anything deeper than
    32 levels or beyond about `limit` characters is replaced with `…`. A large argument or field leaves room for the
    start of those after it.
    """
    return _View(limit).of(value, 0, is_field=True)


class _View:
    """Build a view within a character budget."""

    def __init__(self, limit: int) -> None:
        self.left = limit
        #: What the fields after a large one may use, each and together.
        self.share = limit // 100
        self.reserve = limit // 4

    def make_room(self) -> None:
        granted = min(self.reserve, max(0, self.share - max(0, self.left)))
        self.reserve -= granted
        self.left = max(0, self.left) + granted

    def of(self, value: object, depth: int, *, is_field: bool = False) -> Any:
        """Return the view of `value`. It `is_field` unless it lies in a list other than a call's `args`."""
        self.left -= 2
        if self.left <= 0 or depth > _MAX_DEPTH:
            return "…"
        try:
            return self._container(value, depth, is_field)
        except Exception:  # one broken object must not hide the rest
            return self.text(safe_repr(value))

    def _container(self, value: object, depth: int, is_field: bool) -> Any:
        if isinstance(value, str):
            return self.text(value)
        if isinstance(value, bytes | bytearray | memoryview):
            return self.text("base64:" + base64.b64encode(bytes(value)[: max(0, self.left)]).decode())
        if isinstance(value, Mapping):
            view: dict[str, Any] = {}
            for key, inner in value.items():
                if is_field:
                    self.make_room()
                if self.left <= 0:
                    view["…"] = "…"
                    break
                # The key comes first, because its value may use up the budget.
                name = self.text(key if isinstance(key, str) else safe_str(key))
                if depth == 0 and name == "args" and isinstance(inner, list | tuple):
                    view[name] = self._items(inner, depth + 1, are_fields=True)
                else:
                    view[name] = self.of(inner, depth + 1, is_field=is_field)
            return view
        if isinstance(value, Sequence | Set):
            return self._items(value, depth)
        return self._leaf(value)

    def _items(self, value: Iterable[object], depth: int, *, are_fields: bool = False) -> list[Any]:
        items: list[Any] = []
        for inner in value:
            if are_fields:
                self.make_room()
            if self.left <= 0:
                return [*items, "…"]
            items.append(self.of(inner, depth + 1, is_field=are_fields))
        return items

    def _leaf(self, value: object) -> Any:
        if value is None or isinstance(value, bool):
            return value
        if isinstance(value, int):
            return int(value) if -_EXACT_INT <= value <= _EXACT_INT else self.text(format_int(value))
        if isinstance(value, float):
            return value if math.isfinite(value) else _NOT_FINITE[float.__repr__(value)]
        return self.text(value.isoformat() if isinstance(value, date | time) else safe_str(value))

    def text(self, text: str) -> str:
        remaining = max(0, self.left)
        self.left -= len(text)
        return clean(text if len(text) <= remaining else text[:remaining] + "…")


def is_json(value: object) -> bool:
    """Return whether `json.dumps` accepts the value."""
    try:
        json.dumps(value)
    except Exception:  # an unsupported type, a cycle, deep nesting or a huge integer
        return False
    return True
