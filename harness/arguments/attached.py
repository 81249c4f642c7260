"""`Attached[bytes]`: a large argument that is stored outside the message.

The message holds `{"harness_attached": <sha256>, "size": …}` plus a `url`, or the base64 `content` if it is small.
References with the same SHA-256 are equal, regardless of where the content is stored.
"""

import base64
import hashlib
import json
import logging
from collections.abc import Callable
from contextvars import ContextVar
from functools import cache, partial
from itertools import accumulate
from typing import Any, Protocol, get_args

from pydantic import GetCoreSchemaHandler, TypeAdapter
from pydantic_core import core_schema

from harness.arguments import edits
from harness.arguments.marks import get_marks
from harness.arguments.message import ATTACHED, is_json
from harness.arguments.models import dump_reduced, find_unset, restore_unset
from harness.arguments.parts import Serialized
from harness.arguments.serialization import is_unchanged, may_change
from harness.core.errors import UsageError

#: Maximum size of an attachment's marks, which stay in the message.
_MAX_MARKS_BYTES = 16_384


class ContentStore(Protocol):
    """Storage for attachments."""

    above: int
    """Maximum size in bytes of content that stays in the message. If negative, all content does."""

    def put(self, content: bytes, *, keep: bool = False) -> str:
        """Store the content and return its URL."""

    def get(self, url: str, sha256: str, size: int) -> bytes:
        """Fetch the content. Raise `Permanent` if it is missing or has changed."""


#: The store of the app whose arguments are being serialized or validated.
STORE: ContextVar[Callable[[], ContentStore] | None] = ContextVar("harness_store", default=None)


class Attached[T](Serialized):
    """An argument that is fetched on demand: declare `report: Attached[bytes]` and call `report.read()`.

    The caller passes the content itself or the result of `harness.attach(content)`. Types other than bytes, such as
    pydantic models, are stored as JSON. `size` is in bytes. `url` is None if the content is in the message.
    """

    __slots__ = ("_adapter", "_content", "_store", "sha256", "size", "url")

    def __init__(self, sha256: str, size: int, *, url: str | None = None, content: bytes | None = None) -> None:
        self.sha256 = sha256
        self.size = size
        self.url = url
        self._content = content
        self._adapter: TypeAdapter[Any] | None = None
        self._store = STORE.get()

    @classmethod
    def of(cls, content: bytes) -> Attached[Any]:
        """Create an attachment from content that has not been stored yet.

        Args:
            content: The bytes to attach.

        Returns:
            An attachment that holds the content in memory.
        """
        return cls(hashlib.sha256(content).hexdigest(), len(content), content=content)

    def read(self) -> T:
        """Fetch the content. Errors from an unavailable store propagate.

        Returns:
            The content, converted to the declared type.

        Raises:
            Permanent: The content is missing or has changed.
            UsageError: Stored content is read outside a job.
        """
        content = self._content
        if content is None:
            if self._store is None or self.url is None:
                raise UsageError(f"{self!r} can only be read inside a job.")
            content = self._store().get(self.url, self.sha256, self.size)
        found: Any = content if self._adapter is None else self._adapter.validate_json(content)
        restore_unset(found, find_unset(self))
        return found  # type: ignore[no-any-return]

    def __repr__(self) -> str:
        return f"<Attached {self.size} bytes, {self.url or 'in the message'}>"

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Attached) and (self.sha256, self.size) == (other.sha256, other.size)

    def __hash__(self) -> int:
        return hash((self.sha256, self.size))

    @classmethod
    def __get_pydantic_core_schema__(cls, source: Any, handler: GetCoreSchemaHandler) -> core_schema.CoreSchema:
        kind = (get_args(source) or (bytes,))[0]
        adapter: TypeAdapter[Any] | None = None if kind is bytes else TypeAdapter(kind)

        def read(value: Any) -> Attached[Any]:
            if isinstance(value, Attached):
                attachment = value
            elif isinstance(value, dict) and ATTACHED in value:
                attachment = _from_message(value)
            elif adapter is not None:
                attachment = _attach_passed(adapter, value)
            elif isinstance(value, bytes | bytearray | memoryview):
                attachment = Attached.of(bytes(value))
            else:
                raise ValueError("expected bytes or an attachment reference")
            attachment._adapter = adapter
            return attachment

        serialization = core_schema.plain_serializer_function_ser_schema(_to_message)
        return core_schema.no_info_plain_validator_function(read, serialization=serialization)


def _attach_passed(adapter: TypeAdapter[Any], value: Any) -> Attached[Any]:
    """Attach a sender's value. JSON stays as it was passed if a validator would convert its own result again."""
    valid = adapter.validate_python(edits.copy_containers(value, {}) if edits.may_edit(adapter) else value)
    try:
        return build_attachment(valid, adapter)
    except UsageError:
        if not is_json(value):
            raise
        return Attached.of(json.dumps(value).encode())


def build_attachment(value: Any, adapter: TypeAdapter[Any] | None = None) -> Attached[Any]:
    """Return an attachment that remembers which fields were unset. Without an `adapter`, bytes stay as they are.

    Raises:
        UsageError: The job would read another value, as it would a secret.
    """
    if adapter is None and isinstance(value, bytes | bytearray | memoryview):
        return Attached.of(bytes(value))
    is_untyped = adapter is None and type(value) in (dict, list, tuple)  # so reading it back would check nothing
    adapter = adapter or TypeAdapter(type(value))
    content = adapter.dump_json(value)
    marks = find_unset(value)
    if marks and not is_untyped and not _is_readable(adapter, content):  # its models reject their own defaults
        content = dump_reduced(value, partial(_dump_set_fields, adapter)) or content
    if not is_untyped and _is_read_differently(adapter, content, value):
        raise UsageError(
            f"An attached {type(value).__name__} would arrive changed, because it has a secret, an excluded field or "
            "a validator that converts its own result again. Attach the plain data instead."
        )
    attachment = Attached.of(content)
    sizes = accumulate(map(len, json.JSONEncoder().iterencode(marks)))  # lazy, since they may be far too large
    if all(size <= _MAX_MARKS_BYTES for size in sizes):
        restore_unset(attachment, marks)
    else:
        _warn_of_lost_marks(type(value).__name__)
    return attachment


def upload(value: Any, store: ContentStore, *, keep: bool) -> Attached[Any]:
    """Store bytes unchanged, or anything else as JSON, and return the reference."""
    attachment = build_attachment(value)
    attachment.url = store.put(attachment._content or b"", keep=keep)
    return attachment


@cache
def _warn_of_lost_marks(kind: str) -> None:
    logging.getLogger("harness").warning(
        "An attached %s has too many unset fields to list in a message, so its job reads them all as set. If the job "
        "uses exclude_unset, pass harness.attach() the bytes of JSON that was dumped with exclude_unset=True.",
        kind,
    )


def _dump_set_fields(adapter: TypeAdapter[Any], value: Any) -> bytes | None:
    content = adapter.dump_json(value, exclude_unset=True)
    return content if _is_readable(adapter, content) else None


def _is_read_differently(adapter: TypeAdapter[Any], content: bytes, value: Any) -> bool:
    try:
        return may_change(adapter) and not is_unchanged(value, adapter.validate_json(content))
    except Exception:  # from a validator. The job gets that error when it reads the attachment
        return False


def _is_readable(adapter: TypeAdapter[Any], content: bytes) -> bool:
    try:
        adapter.validate_json(content)
    except Exception:  # a validator may raise anything
        return False
    return True


def _from_message(value: dict[Any, Any]) -> Attached[Any]:
    sha256 = value[ATTACHED]
    size = value.get("size")
    url = value.get("url")
    if not isinstance(sha256, str) or type(size) is not int:
        raise ValueError("an attachment reference must have a sha256 and a size")
    if isinstance(url, str):
        return Attached(sha256, size, url=url)
    content = Attached.of(base64.b64decode(value.get("content") or "", validate=True))
    if (content.sha256, content.size) != (sha256, size):
        raise ValueError("the attachment does not match its sha256")
    return content


def stored(adapter: TypeAdapter[Any], value: Any) -> Any:
    """Upload an attachment that is too large for the message. Errors from the store propagate."""
    try:
        given = edits.validate(adapter, value)
    except Exception:  # the worker reports invalid arguments
        return value
    if not isinstance(given, Attached):
        return value
    restore_unset(given, get_marks(value) or {})
    find = STORE.get()
    store = None if find is None else find()
    if given.url is None and given._content is not None and store is not None and 0 <= store.above < given.size:
        given.url = store.put(given._content)
    return given


def _to_message(value: Attached[Any]) -> dict[str, Any]:
    attachment: dict[str, Any] = {ATTACHED: value.sha256, "size": value.size}
    if value.url is not None:
        return attachment | {"url": value.url}
    return attachment | {"content": base64.b64encode(value._content or b"").decode()}
