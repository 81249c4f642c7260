"""Readers convert a `Delivered` message into an `Incoming` one."""

import base64
import codecs
import email.message
import json
import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import reduce
from typing import Any, Literal
from urllib.parse import parse_qs, unquote

from harness.arguments.message import job_key
from harness.core.callables import reject_async, require_value
from harness.core.errors import HarnessError, UsageError
from harness.features.sources.incoming import Incoming

FORM = "application/x-www-form-urlencoded"
#: Python's codecs that are not charsets. Some take quadratic time.
_NOT_CHARSETS = ("idna", "punycode", "unicode-escape", "raw-unicode-escape")
_MAX_FORM_FIELDS = 1000
#: The surrogate escape of a byte that is not UTF-8, as in a header that comes from a Redis stream's field.
RAW_BYTE = re.compile(r"[\udc80-\udcff]")


class Unreadable(HarnessError):
    """The message cannot be parsed. It becomes an `undecodable` dead letter."""


class Unfit(Unreadable):
    """The message has a missing or invalid field. It becomes an `invalid_payload` dead letter."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Delivered:
    """A raw message, as passed to a source's `read` function.

    Attributes:
        body: The decompressed bytes.
        headers: The application headers.
        properties: The AMQP properties that are set, such as `message_id`, `correlation_id` and `timestamp`.
        content_type: The body's content type, if given.
        content_encoding: The body's character encoding, if given.
        routing_key: The key that the message was published with.
        queue: The source's queue on the app's broker.
        protocol: "http" for webhooks, "pubsub" for Pub/Sub, otherwise empty.
    """

    body: bytes
    headers: Mapping[str, Any] = field(default_factory=dict)
    properties: Mapping[str, Any] = field(default_factory=dict)
    content_type: str | None = None
    content_encoding: str | None = None
    routing_key: str = ""
    queue: str = ""
    protocol: str = ""

    def text(self) -> str:
        """Decode the body with its charset or content encoding, or as UTF-8 if it has neither.

        Returns:
            The text, without a byte order mark.

        Raises:
            Unreadable: The body is not valid in that encoding.
        """
        return self._decode(self.body).removeprefix("\ufeff")

    def json(self) -> Any:
        """Parse the body as JSON.

        Returns:
            The parsed value. A URL-encoded form becomes a dictionary of its fields, unless its only field is `payload`,
            which is parsed as JSON.

        Raises:
            Unreadable: The body is not valid JSON.
        """
        try:
            text = self.text()
            if media_type(self.content_type) == FORM and not text.lstrip().startswith(("{", "[")):
                form = self._form()
                if form.keys() != {"payload"} or not isinstance(form["payload"], str):
                    return form
                text = form["payload"]
            return json.loads(text)
        except (ValueError, RecursionError) as error:
            raise Unreadable(f"the body is not JSON: {error}") from error

    def _form(self) -> dict[str, str | list[str]]:
        # Latin-1 preserves the bytes, which are then decoded like any other body.
        query = self.body.decode("latin-1")
        fields = parse_qs(query, keep_blank_values=True, encoding="latin-1", max_num_fields=_MAX_FORM_FIELDS)
        form: dict[str, str | list[str]] = {}
        for raw_name, raw_values in fields.items():
            name, *values = (self._decode(part.encode("latin-1")) for part in (raw_name, *raw_values))
            form[name] = values if len(values) > 1 else values[0]
        return form

    def _decode(self, data: bytes, what: str = "the body") -> str:
        declared = _read_charset(self.content_type) or self.content_encoding
        encoding = "utf-8" if not declared or declared == "binary" else declared
        try:
            if codecs.lookup(encoding).name in _NOT_CHARSETS:
                raise LookupError(encoding)
            return data.decode(encoding)
        except (LookupError, ValueError) as error:
            raise Unreadable(f"{what} is not valid {encoding[:40]}: {type(error).__name__}") from error

    def header(self, name: str) -> Any:
        """Look up a header.

        Args:
            name: The header's name, in any case.

        Returns:
            Its value, or None if it is missing.

        Raises:
            Unreadable: It is not valid text.
        """
        found = self.headers.get(name)
        if found is None:
            lower = name.lower()
            found = next((v for k, v in self.headers.items() if isinstance(k, str) and k.lower() == lower), None)
        if isinstance(found, str) and RAW_BYTE.search(found):
            return self._decode(found.encode("utf-8", "surrogateescape"), "a header")
        return found


def media_type(content_type: str | None) -> str:
    """Return a content type in lower case, without its parameters."""
    return (content_type or "").partition(";")[0].strip().lower()


def _read_charset(content_type: str | None) -> str | None:
    header = email.message.Message()
    header["Content-Type"] = content_type or ""
    return header.get_content_charset()


def relabel_as_utf8(message: Delivered) -> Delivered | None:
    """Return a Latin-1 message labelled as UTF-8, or None if that cannot change its text.

    0.12 and earlier read such a body as UTF-8 if they could. Their fences hold the IDs and digests of that reading,
    which a redelivery must match.
    """
    kind = media_type(message.content_type)
    if message.body.isascii() and kind != FORM:
        return None
    with suppress(LookupError, ValueError):
        if codecs.lookup(_read_charset(message.content_type) or "utf-8").name in ("iso8859-1", "cp1252"):
            return replace(message, content_type=f"{kind}; charset=utf-8")
    return None


#: Locates a value in a message: a path such as `headers.X-GitHub-Delivery`, or a function.
Where = str | Callable[[Delivered], Any]
#: The valid first components of a path.
ROOTS = ("headers", "properties", "body", "text", "bytes", "routing_key")


@dataclass(frozen=True, kw_only=True)
class Fields:
    """Map fields to a job: `Fields(id="headers.X-Id", arguments={"order": "body"}, tenant="body.account.id")`.

    A path is `headers.<name>` (case-insensitive), `properties.<name>`, `body` (parsed as JSON), `body.<key>.<index>…`,
    `text`, `bytes`, `routing_key` or a function of the `Delivered` message.

    Args:
        id: The path of the message ID.
        arguments: Maps the job's parameters to paths, or is one path to an object of all arguments. A path that matches
            nothing omits its argument.
        ordering_key: The path of the ordering key.
        tenant: The path of the tenant.
        correlation_id: The path of the correlation ID.
        priority: The path of the priority.
        without_id: For a message with no ID, `"hash"` uses the body's SHA-256 and `"refuse"` makes a dead letter.

    Raises:
        UsageError: A path or option is invalid.
    """

    id: Where = "properties.message_id"
    arguments: Mapping[str, Where] | Where = "body"
    ordering_key: Where | None = None
    tenant: Where | None = None
    correlation_id: Where | None = "properties.correlation_id"
    priority: Where | None = None
    without_id: Literal["hash", "refuse"] = "hash"

    def __post_init__(self) -> None:
        _check_path(self.id, "id", ROOTS)
        _check_paths(self, ROOTS)
        if self.without_id not in ("hash", "refuse"):
            raise UsageError(f'without_id={self.without_id!r}: expected "hash" or "refuse".')

    def __call__(self, message: Delivered) -> Incoming:
        """Extract the job from a message. Raises Unreadable or Unfit for an invalid one."""
        parts = _Parts(message)
        found = parts.find(self.id)
        if found is None or found in ("", b""):
            if self.without_id == "refuse":
                raise Unfit(f"the message has no ID at {self.id}")
            found = None
        elif isinstance(found, bool) or not isinstance(found, str | int | bytes):
            raise Unfit(f"the message ID must be a string or an integer, got {type(found).__name__}")
        return _incoming(self, parts, job_key(str(found) if isinstance(found, int) else found, message.body))


@dataclass(frozen=True, kw_only=True)
class CloudEvents:
    """Read CloudEvents 1.0: `CloudEvents(arguments={"kind": "attributes.type", "order": "data"})`.

    Paths are those of `Fields`, plus `attributes.<name>` and `data`. The job ID is `source|id`.
    Batches and events that lack a required attribute become `invalid_payload` dead letters.

    Args:
        arguments: Maps the job's parameters to paths, or is one path to an object of all arguments.
        ordering_key: The path of the ordering key. Defaults to the `partitionkey` extension.
        tenant: The path of the tenant.
        correlation_id: The path of the correlation ID. Defaults to the `correlationid` extension.
        priority: The path of the priority.

    Raises:
        UsageError: A path is invalid.
    """

    # In structured mode the body is the event. In binary mode the attributes are headers.

    arguments: Mapping[str, Where] | Where = "data"
    ordering_key: Where | None = "attributes.partitionkey"
    tenant: Where | None = None
    correlation_id: Where | None = "attributes.correlationid"
    priority: Where | None = None

    def __post_init__(self) -> None:
        _check_paths(self, (*ROOTS, "attributes", "data"))

    def __call__(self, message: Delivered) -> Incoming:
        """Extract the job from an event. Raises Unreadable or Unfit for an invalid one."""
        # Pub/Sub's binding shares HTTP's prefix but not its percent-encoding.
        headers = message.headers if message.protocol == "pubsub" else _decode_http_attributes(message.headers)
        if headers == message.headers:
            return self._read(message)
        incoming = self._read(replace(message, headers=headers))
        with suppress(Unreadable):
            return replace(incoming, former=self._read(message))  # older fences have the IDs of undecoded headers
        return incoming

    def _read(self, message: Delivered) -> Incoming:
        kind = media_type(message.content_type)
        if kind.startswith("application/cloudevents-batch"):
            raise Unfit("CloudEvents batches are not supported: send each event separately")
        attributes = _binary_attributes(message)
        if kind.startswith("application/cloudevents") or not attributes:
            if kind.startswith("application/cloudevents") and not kind.endswith(("+json", "cloudevents")):
                raise Unreadable(f"CloudEvents in the format {kind}: only JSON is supported")
            attributes, data = _structured(message)
        else:
            data = _binary_data(message, attributes.get("datacontenttype"))
        for name in ("id", "source", "specversion", "type"):
            if not (isinstance(attributes.get(name), str) and attributes[name]):
                raise Unfit(f"the CloudEvent has no {name}, or it is not a string")
        if attributes["specversion"] != "1.0":
            raise Unfit(f"unsupported CloudEvents version {attributes['specversion'][:20]!r}: expected 1.0")
        job_id = job_key(f"{attributes['source'].replace('|', '%7C')}|{attributes['id']}", b"")
        return _incoming(self, _Parts(message, {"attributes": attributes, "data": data}), job_id)


# -- paths -------------------------------------------------------------------------------------------------------------


class _Parts:
    """Resolve paths, parsing each part of the message on first use. `more` adds format-specific roots."""

    def __init__(self, message: Delivered, more: Mapping[str, Any] | None = None) -> None:
        self.message = message
        self._read: dict[str, Any] = dict(more or {})

    def find(self, where: Where) -> Any:
        """Return the value at a path, or None. Raises Unreadable."""
        message = self.message
        if callable(where):
            return require_value(where(message), "The function of a path")
        root, _, rest = where.partition(".")
        if root == "headers":
            return message.header(rest)
        if root == "properties":
            return message.properties.get(rest)
        if root not in self._read:
            match root:
                case "body":
                    self._read[root] = message.json()
                case "text":
                    self._read[root] = message.text()
                case "bytes":
                    self._read[root] = message.body
                case "routing_key":
                    self._read[root] = message.routing_key
        return reduce(_step_into, rest.split(".") if rest else (), self._read.get(root))

    def text(self, where: Where | None, name: str) -> str | None:
        """Return the string or integer at a path as a string, or None. Raises Unfit for other types."""
        found = None if where is None else self.find(where)
        if found is None or found == "":
            return None
        if isinstance(found, bytes):
            found = found.decode("utf-8", "backslashreplace")
        if isinstance(found, bool) or not isinstance(found, str | int):
            raise Unfit(f"the {name} must be a string or an integer, got {type(found).__name__}")
        text = str(found)
        if len(text.encode("utf-8", "surrogatepass")) > 1000 or not text.isprintable():
            raise Unfit(f"the {name} must be a printable string of at most 1000 bytes")
        return text

    def arguments(self, wanted: Mapping[str, Where] | Where) -> dict[str, Any]:
        """Return the job's arguments. Raises Unfit if a single path does not lead to an object."""
        if isinstance(wanted, Mapping):
            found = {name: self.find(where) for name, where in wanted.items()}
            return {name: value for name, value in found.items() if value is not None}
        whole = self.find(wanted)
        if whole is None and wanted == "data":  # optional in a CloudEvent
            return {}
        if not isinstance(whole, Mapping):
            raise Unfit(f"the arguments must be an object, got {type(whole).__name__}")
        return {str(name): value for name, value in whole.items()}


def value_at(message: Delivered, where: Where) -> Any:
    """Return the value at a `Fields` path, or None. Raises Unreadable."""
    return _Parts(message).find(where)


def _step_into(value: Any, step: str) -> Any:
    if isinstance(value, Mapping):
        return value.get(step)
    if isinstance(value, list) and step.isascii() and step.isdigit():
        return value[int(step)] if int(step) < len(value) else None
    return None


def _incoming(reader: Fields | CloudEvents, parts: _Parts, job_id: str) -> Incoming:
    priority = None if reader.priority is None else parts.find(reader.priority)
    return Incoming(
        id=job_id,
        arguments=parts.arguments(reader.arguments),
        ordering_key=parts.text(reader.ordering_key, "ordering key"),
        tenant=parts.text(reader.tenant, "tenant"),
        correlation_id=parts.text(reader.correlation_id, "correlation id"),
        priority=priority if type(priority) is int and 0 <= priority <= 255 else None,
        sent_at=_time(parts.message.properties.get("timestamp")),
    )


def _time(value: Any) -> datetime | None:
    """Parse an AMQP timestamp, which is a datetime or Unix seconds."""
    with suppress(ValueError, OverflowError, OSError):
        if isinstance(value, int) and not isinstance(value, bool):
            return datetime.fromtimestamp(value, UTC)
        if isinstance(value, datetime):
            return value if value.tzinfo else value.replace(tzinfo=UTC)
    return None


def _check_paths(reader: Fields | CloudEvents, roots: Sequence[str]) -> None:
    for name in ("ordering_key", "tenant", "correlation_id", "priority"):
        if (where := getattr(reader, name)) is not None:
            _check_path(where, name, roots)
    if not isinstance(reader.arguments, Mapping):
        _check_path(reader.arguments, "arguments", roots)
        return
    for name, where in reader.arguments.items():
        if not (isinstance(name, str) and name.isidentifier()):
            raise UsageError(f"arguments: {name!r} cannot be the name of a parameter.")
        _check_path(where, f"arguments[{name!r}]", roots)


def _check_path(where: object, name: str, roots: Sequence[str]) -> None:
    """Raise UsageError unless `where` is a function or a path under one of `roots`."""
    if callable(where):
        reject_async(where, f"{name}=", "message")
        return
    root, _, rest = where.partition(".") if isinstance(where, str) else ("", "", "")
    if root not in roots or (root in ("headers", "properties") and not rest):
        known = ", ".join(f"{r}.…" if r in ("headers", "properties") else r for r in roots)
        raise UsageError(f"{name}={where!r}: expected a function, or a path that begins with one of {known}.")


# -- CloudEvents -------------------------------------------------------------------------------------------------------

#: Attribute header prefixes, in lower case: two for AMQP, then HTTP and Kafka.
_PREFIXES = ("cloudevents:", "cloudevents_", "ce-", "ce_")
_JSON = re.compile(r"\s*(application|text)/([^;+]*\+)?json\s*(;|$)", re.I)


def _decode_http_attributes(headers: Mapping[str, Any]) -> dict[str, Any]:
    """Unquote and percent-decode `ce-` headers, as the HTTP binding requires."""
    decoded = dict(headers)
    for name, value in headers.items():
        if str(name).lower().startswith("ce-") and isinstance(value, str):
            quoted = len(value) > 1 and value[0] == value[-1] == '"'
            with suppress(UnicodeDecodeError):  # this sender does not percent-encode
                decoded[name] = unquote(re.sub(r"\\(.)", r"\1", value[1:-1]) if quoted else value, errors="strict")
    return decoded


def _binary_attributes(message: Delivered) -> dict[str, Any]:
    found = {}
    for name, value in message.headers.items():
        lower = name.lower() if isinstance(name, str) else ""
        for prefix in _PREFIXES:
            if lower.startswith(prefix):
                found[lower.removeprefix(prefix)] = value
    if found and message.content_type and "datacontenttype" not in found:
        found["datacontenttype"] = message.content_type
    return found


def _binary_data(message: Delivered, kind: Any) -> Any:
    if not message.body:
        return None
    if _is_json(kind):
        return message.json()
    return message.text() if str(kind).lower().startswith("text/") else message.body


def _structured(message: Delivered) -> tuple[dict[str, Any], Any]:
    """Return the attributes and data of a structured-mode event."""
    event = message.json()
    if not isinstance(event, dict) or "specversion" not in event:
        raise Unfit("not a CloudEvent: expected attribute headers, or a JSON object with specversion")
    attributes = {name: value for name, value in event.items() if name not in ("data", "data_base64")}
    if "data_base64" not in event:
        return attributes, event.get("data")
    if "data" in event:
        raise Unfit("a CloudEvent cannot have both data and data_base64")
    try:
        raw = base64.b64decode(event["data_base64"], validate=True)
    except (ValueError, TypeError) as error:
        raise Unfit(f"the event's data_base64 is not base64: {error}") from error
    kind = attributes.get("datacontenttype")
    if not _is_json(kind):
        return attributes, raw
    try:
        return attributes, json.loads(raw)
    except (ValueError, RecursionError) as error:
        if kind is None:
            return attributes, raw
        raise Unreadable(f"the event's data is not JSON: {error}") from error


def _is_json(kind: Any) -> bool:
    """Return whether the content type is JSON, which is the default."""
    return kind is None or (isinstance(kind, str) and _JSON.match(kind) is not None)
